// The host grid: one cell per host, styled by state, and details of the selected host.

import { duration, create, sanitize, formatRanges, hasSignature, nameStatus, pluralize } from "./elements.js";

const MAX_LABELLED_HOSTS = 48;
const MAX_NAME_CHARS = 48;
const STATES = {
  failed: "failed",
  lost: "lost",
  suspected: "suspected",
  quarantined: "quarantined",
  away: "away",
  stalled: "stalled",
  "getting-ready": "preparing",
  in: "joined",
  starting: "starting",
  restarting: "restarting",
  paused: "paused",
  training: "training",
  finished: "finished",
  stopping: "stopping",
  stopped: "stopped",
  aborted: "aborted",
  spare: "spare",
};
const grid = create("div", { id: "grid", role: "listbox", ariaLabel: "Hosts" });
const legend = create("p", { id: "legend" });
const detail = create("dl", { id: "detail" });
const isWide = matchMedia("(min-width: 64rem)");
const cells = [];
let members = [];
export let selected = null; // A name, because indexes shift when hosts leave.
let current = 0; // The cell that the Tab key reaches.

export function showHosts(run) {
  members = run.members.map((member) => ({ ...member, state: member.status === "starting" ? nameStatus(run) : member.status }));
  // These are the ranks in a next world, which will not form.
  for (const member of members) if (member.state === "stopping" && run.window.open) member.ranks = [];
  const section = document.getElementById("hosts");
  section.hidden = !members.length;
  if (!grid.isConnected) section.querySelector(".body").replaceChildren(legend, grid);
  grid.className = members.length <= MAX_LABELLED_HOSTS ? "roomy" : "";
  grid.style.setProperty("--name-chars", Math.min(MAX_NAME_CHARS, Math.max(0, ...members.map(({ host }) => host.length))));
  showLegend(run.more_members);
  const fresh = members.slice(cells.length).map(newCell);
  grid.append(...fresh);
  for (const cell of cells.splice(members.length)) cell.remove();
  members.forEach(paint);
  current = Math.max(0, Math.min(current, members.length - 1));
  if (cells[current]) cells[current].tabIndex = 0;
  showDetail();
}

function showLegend(more) {
  const counts = new Map();
  for (const { state } of members) counts.set(state, (counts.get(state) ?? 0) + 1);
  const known = Object.keys(STATES).filter((state) => counts.has(state));
  const entry = (state) => create("span", { className: `key ${state}` }, `${counts.get(state).toLocaleString("en")} ${STATES[state]}`);
  legend.replaceChildren(...known.map(entry), more ? `and ${more.toLocaleString("en")} more, in state.json` : "");
}

function newCell() {
  const cell = create("div", { role: "option", tabIndex: -1 });
  cell.signature = "";
  cells.push(cell);
  return cell;
}

function isInWorld({ state, ranks }) {
  return ranks.length > 0 && !["spare", "quarantined"].includes(state);
}

/** Update a host's cell only if it changed. */
function paint({ host, state, ranks }, index) {
  const cell = cells[index];
  const label = isInWorld({ state, ranks }) ? `${pluralize("rank", ranks.length)} ${formatRanges(ranks)}` : "";
  const signature = `${state} ${label} ${host === selected} ${grid.className} ${host}`;
  if (cell.signature === signature) return;
  cell.signature = signature;
  cell.className = state;
  cell.ariaSelected = host === selected;
  cell.title = cell.ariaLabel = sanitize([host, label, STATES[state] ?? state].filter(Boolean).join(", "));
  cell.replaceChildren(...(grid.className ? [create("b", {}, host), create("small", {}, label || (STATES[state] ?? state))] : []));
}

export function selectHost(host, focus = true) {
  selected = host;
  const index = members.findIndex((member) => member.host === host);
  if (index >= 0) move(index, focus);
  members.forEach(paint);
  showDetail();
}

function move(index, focus) {
  cells[current].tabIndex = -1;
  current = index;
  cells[current].tabIndex = 0;
  if (focus) cells[current].focus();
}

function showDetail() {
  const member = members.find(({ host }) => host === selected);
  // Beside the grid if there is room, otherwise below it, so that it never covers a host.
  if (isWide.matches) document.querySelector(".columns > :last-child").prepend(detail);
  else grid.after(detail);
  detail.hidden = !member;
  if (!member) return;
  const flodlFields = {
    libtorch: member.libtorch,
    Dataset: member.dataset_sig,
    Model: member.model_sig,
    "Published run": member.run_id,
    Protocol: member.protocol,
  };
  const fields = {
    Host: member.host,
    State: `${STATES[member.state] ?? member.state} (connection: ${member.link === "silent" ? "timed out" : member.link})`,
    Ranks: isInWorld(member) ? formatRanges(member.ranks) : "",
    Address: member.address,
    Devices: formatRanges(member.devices),
    GPUs: repeats(member.gpus),
    NCCL: member.nccl,
    ...(hasSignature(member) ? flodlFields : {}),
    "Joined after": duration(member.joined_at_secs),
    "Round trip": member.rtt_ms === null ? null : `${member.rtt_ms} ms`,
    Exited: exits(member),
  };
  const rows = Object.entries(fields).filter(([, value]) => value !== null && value !== "");
  detail.replaceChildren(...rows.map(([name, value]) => create("div", {}, create("dt", {}, name), create("dd", {}, value))));
}

function exits({ exits: ended, ranks }) {
  const failed = ended.filter(({ code }) => code).map(({ rank, code, text }) => `rank ${rank} ${code < 0 ? "was" : "with"} ${text}`);
  return ended.length ? [`${ended.length} of ${ranks.length}`, ...failed].join(", ") : "";
}

function repeats(labels) {
  const counts = new Map();
  for (const label of labels) counts.set(label, (counts.get(label) ?? 0) + 1);
  return [...counts].map(([label, count]) => (count === 1 ? label : `${count} × ${label}`)).join(", ");
}

isWide.onchange = showDetail;
grid.onclick = ({ target }) => {
  const index = cells.indexOf(target.closest("[role=option]"));
  if (index >= 0) selectHost(members[index].host);
};
grid.onkeydown = (event) => {
  const columns = Math.max(1, cells.findIndex((cell) => cell.offsetTop > cells[0].offsetTop));
  const steps = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns, Home: -current, End: cells.length };
  if (!(event.key in steps)) return;
  event.preventDefault();
  selectHost(members[Math.min(members.length - 1, Math.max(0, current + steps[event.key]))].host);
};
