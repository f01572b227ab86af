// A small client of S3. It signs with the key in `sessionStorage`, which only this tab has. A `path` is BUCKET or BUCKET/NAME.
import { hmac, sha256 } from "./sha256.js";

// The page's own addresses are good for so long. It is also how far a node lets a clock be ahead of its own.
const SIGNED_SECONDS = 15 * 60;
// A request is given up after so long, and a second more for each 10 kB that it sends. A node may take a minute to sync a large file.
const PATIENCE_SECONDS = 90;

// What to tell the visitor for an error code of S3.
export const ADVICE = {
  NoAnswer: "The node does not answer. Try again, or open this page on another node. Look there whether your last change was made.",
  InvalidAccessKeyId: "There is no key with this ID, or it was revoked. Check the ID, or ask for a new key.",
  SignatureDoesNotMatch: "The secret does not belong to this key ID. Type it again.",
  AccessDenied: "Your key does not allow this, and nothing was changed. Ask for a key with another role, or for this bucket.",
  NoSuchBucket: "There is no such bucket. Choose one under “Buckets”.",
  InvalidBucketName:
    "Give the bucket a name of 3 to 63 small letters, digits, hyphens and dots, and a letter or digit at both ends and beside each " +
    "dot. It must be no IP address, and not begin with xn--.",
  NoSuchKey: "This file is not there any more. Load the page again.",
  PreconditionFailed: "Somebody else has just changed this file, so it was left alone. Load the page again, and look at it.",
};

const utf8 = (text) => new TextEncoder().encode(text);
const hex = (bytes) => bytes.map((byte) => byte.toString(16).padStart(2, "0")).join("");
// Signatures need five more characters encoded than `encodeURIComponent` does.
const encode = (text) => encodeURIComponent(text).replace(/[!'()*]/g, (character) => `%${hex([character.charCodeAt(0)]).toUpperCase()}`);
export const encodePath = (path) => path.split("/").map(encode).join("/");

// An address with which anybody can make this one request for so many seconds: AWS Signature Version 4 in the query string.
export function presign(method, path, params = {}, seconds = SIGNED_SECONDS) {
  const date = new Date().toISOString().replace(/[-:]|\.\d+/g, "");
  const [algorithm, scope] = ["AWS4-HMAC-SHA256", `${date.slice(0, 8)}/us-east-1/s3/aws4_request`];
  const all = { ...params, "X-Amz-Algorithm": algorithm, "X-Amz-Credential": `${sessionStorage.id}/${scope}` };
  Object.assign(all, { "X-Amz-Date": date, "X-Amz-Expires": seconds, "X-Amz-SignedHeaders": "host" });
  const query = Object.keys(all).sort().map((name) => `${name}=${encode(all[name])}`).join("&");
  const request = [method, `/${encodePath(path)}`, query, `host:${location.host}`, "", "host", "UNSIGNED-PAYLOAD"].join("\n");
  const text = [algorithm, date, scope, hex(sha256(utf8(request)))].join("\n");
  // A chain of HMACs, of which each is the key of the next.
  const signature = [...scope.split("/"), text].map(utf8).reduce(hmac, utf8(`AWS4${sessionStorage.secret}`));
  // Browsers and curl shorten "a/../b" to "b", which is another file. They leave it alone if the slashes are encoded.
  const hasDots = path.split("/").some((segment) => segment === "." || segment === "..");
  return `${location.origin}/${hasDots ? encode(path) : encodePath(path)}?${query}&X-Amz-Signature=${hex(signature)}`;
}

// The text of the first element with this name.
const field = (xml, name) => xml.querySelector(name)?.textContent ?? "";
// For what is no XML, the browser would make a document with styles, which the policy of the page forbids.
const parseXml = (text) => new DOMParser().parseFromString(text.startsWith("<") ? text : "<Empty/>", "text/xml");

// The sentence for a request that has failed.
function explain(request) {
  const [xml, nodeTime] = [parseXml(request.responseText), new Date(request.getResponseHeader("date") ?? Date.now())];
  const isClockWrong = request.status === 403 && Math.abs(nodeTime - Date.now()) > (SIGNED_SECONDS - 5) * 1000;
  if (isClockWrong) return `Your clock and that of the node differ: there it is ${nodeTime.toLocaleString()}. Set the wrong one right.`;
  // An error 5xx without a code comes from a proxy, and the node may have done the work.
  const code = field(xml, "Code") || (request.status === 0 || request.status >= 500 ? "NoAnswer" : "");
  const next = request.status >= 500 ? "Try again in a moment, or on another node." : "Correct that, and try again.";
  return ADVICE[code] ?? `The node says: ${field(xml, "Message") || code || request.status}. ${next}`;
}

// Sends a request, and returns the text of the answer. A `file` goes from the disk to the network piece by piece, and `onprogress`
// hears how much is sent. `fetch` could not tell that.
export async function send(method, path, params, { headers = {}, file, onprogress, patience = PATIENCE_SECONDS } = {}) {
  const request = new XMLHttpRequest();
  request.open(method, presign(method, path, params));
  for (const [name, value] of Object.entries(headers)) request.setRequestHeader(name, value);
  request.timeout = (patience + (file?.size ?? 0) / 10_000) * 1000;
  request.upload.onprogress = onprogress;
  // For a large file, `timeout` is days. So also give up when no bytes were sent for `patience` seconds.
  let silence;
  for (const event of ["loadstart", "progress", "loadend"]) {
    request.upload.addEventListener(event, () => {
      clearTimeout(silence);
      if (event !== "loadend") silence = setTimeout(() => request.abort(), patience * 1000);
    });
  }
  request.send(file);
  await new Promise((resolve) => (request.onloadend = resolve));
  if (request.status < 200 || request.status >= 300) throw new Error(explain(request));
  return request.responseText;
}

// Up to `most` folders and files of a bucket whose names begin with `prefix`. `next` is the `token` for the next page, or empty.
// Without a bucket, the folders are all buckets.
export async function list(bucket, prefix, most, token = "") {
  const params = { "list-type": 2, "encoding-type": "url", delimiter: "/", prefix, "max-keys": most, "continuation-token": token };
  const xml = parseXml(await send("GET", bucket, bucket ? params : {}));
  const folders = [...xml.querySelectorAll("Bucket > Name, CommonPrefixes > Prefix")].map((it) => decodeURIComponent(it.textContent));
  const files = [...xml.querySelectorAll("Contents")].map((file) => {
    const [key, etag, size, date] = ["Key", "ETag", "Size", "LastModified"].map((name) => field(file, name));
    return { bucket, key: decodeURIComponent(key), etag, size: Number(size), date: new Date(date) };
  });
  return { folders, files, next: field(xml, "NextContinuationToken") };
}
