// What the page shows and does. Names come from strangers, so they reach the page only as text, never as HTML.
import { ADVICE, encodePath, list, presign, send } from "./s3.js";

const NAMES_PER_PAGE = 200;
const SHARE_SECONDS = 24 * 3600;
// How often a page that somebody can see asks whether all files have their copies.
const HEALTH_SECONDS = 5;
// If no answer comes for so long, the page stops showing the last one.
const HEALTH_PATIENCE_SECONDS = 15;
// What one request of S3 can bring.
const UPLOAD_BYTES_MAX = 5 * 2 ** 30;

const $ = (id) => document.getElementById(id);
const element = (tag, textContent, properties) => Object.assign(document.createElement(tag), { textContent }, properties);
const link = (text, path) => element("a", text, { href: `#${encodePath(path)}` });
const warning = (text) => element("p", `! ${text}`, { className: "bad" });
const say = (textContent, className = "good") => Object.assign($("message"), { textContent, className });
const hasKey = () => "id" in sessionStorage;

function sizeText(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(bytes || 1) / 10));
  return `${(bytes / 1024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

// Makes an event handler of the asynchronous `action`. If it fails, the visitor reads why.
const handler = (action) => (event) => {
  event.preventDefault();
  say("");
  action(event).catch((error) => say(error.message, "bad"));
};

// Answers may overtake each other. So requests for lists and for files are counted, and only the answer to the last one is shown.
const asked = { lists: 0, files: 0 };

// The open folder is in the address, so that the back button and a reload keep it: #BUCKET/PREFIX?TOKEN-OF-THE-PAGE
function place() {
  const [typed, token] = location.hash.slice(1).split("?").map(decodeURIComponent);
  const path = typed === "" || typed.endsWith("/") ? typed : `${typed}/`;
  const [bucket, ...segments] = path.split("/");
  return { path, bucket, prefix: segments.join("/"), token };
}

// Shows whose key this is, and whether all files have their copies. `health` is there only for an admin of all buckets.
async function showHealth() {
  const answer = await send("GET", "_page/about", {}, { patience: HEALTH_PATIENCE_SECONDS });
  const { name, role, bucket, copies_short, health } = JSON.parse(answer);
  document.body.dataset.role = role;
  $("who").textContent = `${name}, ${role} of ${bucket || "all buckets"}`;
  const whole = element("p", "✓ All files have all their copies.", { className: "good" });
  $("health").replaceChildren(copies_short ? warning(`Copies missing: ${copies_short}. The store makes them anew when it can.`) : whole);
  if (!health) return;
  $("health").append(...health.look.map(warning), element("p", `Files in all buckets: ${health.files} (${sizeText(health.bytes)})`));
  const stores = health.stores.map((it) => `${it.node}: disk ${it.disk_percent} % full`);
  $("health").append(...stores.sort().map((line) => element("div", line, { className: "faint" })));
}

const showUnknownHealth = (error) => $("health").replaceChildren(warning(`Not known. ${error.message}`));

function row(name, size = "", date = "") {
  const cells = element("tr");
  for (const content of [name, size, date]) cells.insertCell().append(content);
  return cells;
}

// Shows the health, and one page of the open folder or else the buckets.
async function show() {
  document.body.classList.toggle("has-key", hasKey());
  if (!hasKey()) return;
  $("names").replaceChildren();
  const [{ path, bucket, prefix, token }, turn] = [place(), ++asked.lists];
  const steps = path.match(/[^/]*\//g) ?? [];
  $("trail").replaceChildren(link("Buckets", ""), ...steps.map((step, depth) => link(step, steps.slice(0, depth + 1).join(""))));
  document.body.classList.toggle("in-bucket", bucket !== "");
  const [page] = await Promise.all([list(bucket, prefix, NAMES_PER_PAGE, token), showHealth().catch(showUnknownHealth)]);
  if (turn !== asked.lists) return;
  $("names").replaceChildren(...page.folders.map((it) => row(link(it.slice(prefix.length), bucket ? `${bucket}/${it}` : `${it}/`))));
  for (const file of page.files) {
    const name = element("button", file.key.slice(prefix.length) || "(no name)", { onclick: handler(() => showFile(file)) });
    $("names").append(row(name, sizeText(file.size), file.date.toLocaleString([], { dateStyle: "medium", timeStyle: "short" })));
  }
  if (page.next) $("names").append(row(element("a", "Next page →", { href: `#${encodePath(path)}?${encodeURIComponent(page.next)}` })));
  if (!$("names").hasChildNodes()) $("names").append(row("Nothing is here yet."));
}

// Opens the dialog of a file: who holds it, and what the visitor can do with it.
async function showFile({ bucket, key, etag }) {
  const [path, turn] = [`${bucket}/${key}`, ++asked.files];
  // The list may be old. Size, date and holders must be those of one version of the file.
  const { holders, size_and_date: [size, date] } = JSON.parse(await send("GET", "_page/about", { bucket, key }));
  if (turn !== asked.files) return;
  const nodes = holders.map(([node, isAway]) => (isAway ? `${node} (does not answer)` : node)).sort().join(", ");
  const otherwise = size <= 1024 ? "all nodes: it is small, and in the log" : "no node that is still there";
  $("file-name").textContent = path;
  $("file-facts").textContent = `${sizeText(size)}, written ${new Date(date).toLocaleString()}. Held by ${nodes || otherwise}.`;
  $("share").open = false;
  $("share").ontoggle = () => ($("address").value = $("share").open ? presign("GET", path, {}, SHARE_SECONDS) : "");
  $("download").onclick = () => element("a", "", { href: presign("GET", path), download: key.split("/").pop() }).click();
  $("delete").onclick = handler(async () => {
    if (!confirm(`Delete ${path}? This cannot be undone.`)) return;
    $("file").close();
    await send("DELETE", path, {}, { headers: { "if-match": etag } });
    say(`Deleted: ${path}`);
    await show();
  });
  $("file").showModal();
}

// Stores one file, unless the visitor wants to keep the one that has its name. Returns the sentence that says what happened.
async function uploadOne(file, bucket, key) {
  if (file.size > UPLOAD_BYTES_MAX) throw new Error("This page takes files of up to 5 GiB. Send larger ones with aws or rclone.");
  const old = (await list(bucket, key, 1)).files.find((it) => it.key === key);
  if (old && !confirm(`${bucket}/${key} is there already. Replace it?`)) return "not sent, the old file stays.";
  // The condition protects a file that somebody else writes after the question.
  const headers = old ? { "if-match": old.etag } : { "if-none-match": "*" };
  const onprogress = ({ loaded, total }) => Object.assign($("progress"), { value: loaded, max: total });
  await send("PUT", `${bucket}/${key}`, {}, { headers, file, onprogress });
  return "stored.";
}

// Stores files in the open folder, one after the other. Each gets a line that says what became of it.
async function upload(files) {
  const { bucket, prefix } = place();
  if (!bucket || !hasKey()) throw new Error("Open a bucket first, and then drop the files again.");
  if (document.body.dataset.role === "reader") throw new Error(ADVICE.AccessDenied);
  if (!$("progress").hidden) throw new Error("Other files are on their way. Wait for them, and then add these again.");
  for (const [done, file] of files.entries()) {
    Object.assign($("progress"), { hidden: false, value: 0 });
    say(`Sending ${done + 1} of ${files.length}: ${file.name}`);
    const stored = uploadOne(file, bucket, prefix + file.name).then((outcome) => element("p", `${file.name}: ${outcome}`));
    $("sent").prepend(await stored.catch((error) => warning(`${file.name}: ${error.message}`)));
  }
  $("progress").hidden = true;
  say("");
  await show();
}

$("key").onsubmit = handler(async () => {
  Object.assign(sessionStorage, { id: $("key-id").value.trim(), secret: $("secret").value.trim() });
  await showHealth().catch((error) => {
    sessionStorage.clear();
    throw error;
  });
  $("key").reset();
  await show();
});
$("forget").onclick = () => {
  sessionStorage.clear();
  location.reload();
};
// S3 has no empty folders. So a new one is only opened, and begins to exist with its first file.
$("make").onsubmit = handler(async () => {
  const [{ bucket, path }, name] = [place(), $("new-name").value.replace(/^\/+|\/+$/g, "")];
  // A disk cannot have such a folder, so a backup might leave its files out.
  const isOdd = name.split("/").some((it) => ["", ".", ".."].includes(it));
  if (isOdd) throw new Error("Nothing was made. Choose a name that is not empty, “.” or “..”, also between slashes.");
  // A slash would make this the name of a file. Encoded, it is refused like any other wrong character.
  if (!bucket) await send("PUT", encodeURIComponent(name));
  location.hash = encodePath(`${path}${name}/`);
  $("make").reset();
});
// The chooser is emptied, or the same file could not be chosen again.
$("chooser").onchange = handler(() => upload([...$("chooser").files]).finally(() => ($("chooser").value = "")));
$("address").onfocus = () => $("address").select();
window.ondragover = (event) => event.preventDefault();
window.ondrop = handler(async ({ dataTransfer }) => {
  const hasFolder = [...dataTransfer.items].some((item) => item.webkitGetAsEntry()?.isDirectory);
  if (hasFolder) throw new Error("Nothing was stored: this page takes no whole folders. Drop the files in it, or use rclone.");
  await upload([...dataTransfer.files]);
});
// The browser asks before it ends an upload.
window.onbeforeunload = (event) => ($("progress").hidden ? undefined : event.preventDefault());
window.onload = window.onhashchange = handler(show);
window.onpopstate = $("close").onclick = () => $("file").close();
setInterval(() => !document.hidden && hasKey() && showHealth().catch(showUnknownHealth), HEALTH_SECONDS * 1000);
