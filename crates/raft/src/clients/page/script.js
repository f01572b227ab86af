// The page of a cluster. All that comes from nodes or clients is set as text, never as HTML.

// The pause before the page asks again: while all is well, and otherwise.
const [CALM_POLL_MS, POLL_MS] = [2000, 700];
const ANSWER_DEADLINE_MS = 15000;
// How long the whole life of an entry is shown.
const STORY_MS = matchMedia("(prefers-reduced-motion)").matches ? 0 : 6000;
const RADIUS = 140;
// Nodes whose PIDs are nearer than this part of the circle are drawn further apart.
const GAP = 0.11;

// Each state has a sign and words, so that nobody needs the colours.
const STATES = {
  leader: ["★", "leads"], voter: ["✓", "follows"], candidate: ["↑", "asks for votes"], learner: ["○", "follows, no vote"], behind: ["…", "is behind"],
  idle: ["!", "out of service"], outside: ["+", "not taken in"], silent: ["?", "is silent"], dead: ["✕", "is dead"],
};

const byId = (id) => document.getElementById(id);
// Where each node is drawn, by its id. The client stands in the middle.
let places = new Map();
// A node counts as behind if it has not applied what was committed when the page last asked.
let earlierCommit = 0;
let knownNodes = [];

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const html = (tag, children, attributes = {}) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) => fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const row = (...cells) => html("tr", cells.map((cell) => html("td", [cell])));

// Replaces only the children that have changed, so that a person can select and copy text.
function show(id, children) {
  const parent = byId(id);
  children.forEach((child, number) => {
    const old = parent.childNodes[number];
    if (!old) parent.append(child);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

const say = (id, className, ...children) => show(id, [html("span", children, { class: className })]);

// Calls the node that has served this page. A refusal is thrown as an Error, with the fields of its JSON.
async function call(method, path, body) {
  const response = await fetch(path, { method, body, signal: AbortSignal.timeout(ANSWER_DEADLINE_MS) });
  const answer = { text: await response.text(), index: response.headers.get("Leeky-Index") };
  if (response.ok) return answer;
  throw Object.assign(new Error(), JSON.parse(answer.text), answer);
}

// ---- the ring ----

function stateOf(node, overview) {
  // Gossip first suspects a node that does not answer, then calls it dead, and at last forgets it.
  if (!node.answered && !["alive", "suspect"].includes(node.health)) return "dead";
  if (!node.answered) return node.standing === "none" ? "outside" : "silent";
  if (node.role === "leader" && node.term === overview.term) return "leader";
  if (node.role.endsWith("candidate")) return "candidate";
  if (node.role !== "follower" && node.role !== "leader") return "idle";
  if (node.applied < earlierCommit) return "behind";
  return node.standing === "voter" ? "voter" : "learner";
}

// The point at this part of a whole turn. 0 is at the top.
const pointAt = (turn) => [RADIUS * Math.sin(2 * Math.PI * turn), -RADIUS * Math.cos(2 * Math.PI * turn)];
const turnOf = (node) => parseInt(node.pid, 16) / 2 ** 64;

// Pushes neighbours apart until they do not cover each other. `turns` is sorted.
function spread(turns) {
  const gap = Math.min(GAP, 1 / turns.length);
  for (let round = 0; round < 100; round++) {
    for (let one = 0; one < turns.length; one++) {
      const next = (one + 1) % turns.length;
      const distance = turns[next] - turns[one] + (next === 0 ? 1 : 0);
      const push = Math.max(gap - distance, 0) / 2;
      [turns[one], turns[next]] = [turns[one] - push, turns[next] + push];
    }
  }
  return turns;
}

function showRing(overview) {
  const nodes = [...overview.nodes].sort((one, other) => turnOf(one) - turnOf(other));
  places = new Map(spread(nodes.map(turnOf)).map((turn, number) => [nodes[number].node_id, pointAt(turn)]));
  show("ring", nodes.map((node) => {
    const [state, [x, y]] = [stateOf(node, overview), places.get(node.node_id)];
    // The words stand outside of the ring: above a node in its upper half, and otherwise below.
    const wordsAt = y < 0 ? -44 : 37;
    return svg("g", { class: state, transform: `translate(${x} ${y}) scale(${Math.min(1, 1 / GAP / nodes.length)})` },
      svg("title", {}, `${node.node} at ${node.address}, PID ${node.pid}`),
      svg("circle", { class: "disc", r: 20 }),
      svg("text", { class: "sign" }, STATES[state][0]),
      svg("text", { y: wordsAt, "font-weight": "bold" }, node.node.length > 14 ? `…${node.node.slice(-13)}` : node.node),
      svg("text", { y: wordsAt + 16 }, STATES[state][1]));
  }));
}

function showOverview(overview) {
  const { state, troubles, remains } = overview.verdict;
  // The verdict waits some seconds before it counts a silent node as lost.
  const isWell = overview.nodes.every((node) => node.answered || node.standing !== "voter");
  say("summary", state !== "ok" ? "bad" : isWell ? "good" : "faint", overview.summary);
  // The summary has the first trouble.
  const more = [...troubles.slice(1), ...remains];
  show("troubles", more.map(({ what, advice }) => html("li", [advice ? `${what}: ${advice}` : what])));
  say("served-by", "", `, from ${overview.served_by}`);
  showRing(overview);
  const numbersOf = (node) => (node.answered ? [node.term, node.applied] : ["", ""]);
  show("nodes", overview.nodes.map((node) => row(node.node, STATES[stateOf(node, overview)].join(" "), ...numbersOf(node))));
  show("events", overview.events.reverse().map(({ unix_ms, sentence }) => row(timeOf(new Date(unix_ms)), sentence)));
  earlierCommit = Math.max(...overview.nodes.map((node) => node.commit));
  knownNodes = overview.nodes.filter((node) => node.node !== overview.served_by);
}

const timeOf = (date) => (date.toDateString() === new Date().toDateString() ? date.toLocaleTimeString() : date.toLocaleString());

// Asks again and again while somebody can see the page: a browser draws no frames in a hidden tab.
async function poll() {
  try {
    showOverview(JSON.parse((await call("GET", "v1/overview")).text));
    byId("cluster").className = "";
  } catch (error) {
    const links = knownNodes.flatMap((node) => [" ", html("a", [node.node], { href: `//${node.address}/` })]);
    const silent = "The node of this page does not answer, so the picture is old. Wait for it, or open another node:";
    say("summary", "bad", ...(error.written ? [error.message] : [silent, ...links]));
    byId("cluster").className = "outdated";
  }
  setTimeout(() => requestAnimationFrame(poll), byId("summary").querySelector(".good") ? CALM_POLL_MS : POLL_MS);
}

// ---- the life of an entry ----

// Moves a dot from one node to another. Without an id, that end is the client.
async function move(from, to, duration) {
  const dot = byId("messages").appendChild(svg("circle", { r: 8 }));
  const at = (id) => ({ transform: `translate(${(places.get(id) ?? [0, 0]).join("px,")}px)` });
  await dot.animate([at(from), at(to)], { duration, easing: "ease-in-out" }).finished;
  dot.remove();
}

async function playStory(steps) {
  const [first, leader] = [steps[0].node_id, steps.find((step) => step.kind === "appended")?.node_id];
  const synced = steps.filter((step) => step.kind === "synced").map((step) => step.node_id);
  for (const { kind, node_id: node, micros, sentence } of steps) {
    const line = byId("story").appendChild(row(`${micros.toLocaleString()} µs`, sentence));
    const ways = {
      arrived: [[null, node]], forwarded: [[first, node]], appended: synced.map((other) => [node, other]),
      synced: [[node, leader]], returned: [[node, first]], answered: [[node, null]],
    };
    await Promise.all((ways[kind] ?? [[node, node]]).map(([from, to]) => move(from, to, STORY_MS / steps.length)));
    // The visitor has sent something else meanwhile.
    if (!line.isConnected) return;
  }
}

// Browsers may send a request again by themselves. In a session, that writes no second entry.
async function write(entry) {
  const session = (await call("POST", "v1/sessions")).text;
  // An entry that the state machine has rejected is in the log, too, and has a story.
  const rejected = (error) => (error.written === "yes" ? error : Promise.reject(error));
  const answer = await call("PUT", `v1/sessions/${session}/entries/1`, entry).catch(rejected);
  if (answer.error) say("answer", "bad", `It is in the log, but the state machine rejects it: ${answer.message}`);
  else say("answer", "good", `It is in the log. The state machine answers: ${answer.text}`);
  const untold = (error) => show("story", [row("", `No story: ${error.message}.`)]);
  await call("GET", `v1/story?index=${answer.index}`).then(({ text }) => void playStory(JSON.parse(text)), untold);
}

async function submit(event) {
  event.preventDefault();
  const [text, reads] = [byId("entry").value, event.submitter?.id === "query"];
  byId("write").disabled = byId("query").disabled = true;
  show("story", []);
  say("answer", "faint", "Waiting for the answer …");
  try {
    if (reads) say("answer", "good", `The state machine answers: ${(await call("POST", "v1/query", text)).text}`);
    else await write(text);
  } catch (error) {
    const outcome = reads ? "" : error.written === "no" ? "Nothing was written. " : "It may have been written: ask a query before you try again. ";
    say("answer", "bad", outcome + (error.written ? error.message : "The node of this page does not answer."));
  }
  byId("write").disabled = byId("query").disabled = false;
}

byId("form").addEventListener("submit", submit);
poll();
