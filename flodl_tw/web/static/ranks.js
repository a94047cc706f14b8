// The rank table and the progress chart.

import { counted, create, createSvg, duration, formatBytes, nameStatus, sanitize, table, updateSection } from "./elements.js";
import { inspect } from "./inspector.js";

const MAX_ROWS = 64;
const [WIDTH, HEIGHT] = [400, 100];
const STATES = { T: "stopped", t: "traced", D: "waiting for I/O", Z: "exited" };
const ABSENT = ["lost", "away", "silent"];
const filter = document.querySelector("#ranks input");
const allStacks = document.getElementById("all-stacks");
let run = null;
filter.oninput = () => showRanks(run);
allStacks.onclick = () => inspect("stacks", null);

/** Yield the ranks with measurements, suspects first, and then all others. */
function* listRanks() {
  if (!run.progress) return;
  yield* run.progress.ranks;
  const measured = new Set(run.progress.ranks.map(({ rank }) => rank));
  for (const { host, ranks, state } of run.members) {
    if (state !== "spare") yield* ranks.filter((rank) => !measured.has(rank)).map((rank) => ({ rank, host }));
  }
}

function describe({ rank, host, state, monitored, finished }, exits, hostStatus) {
  const { stall, straggler, ranks_omitted: omitted } = run.progress;
  const cause = run.failure_cause;
  if (hostStatus === "stopping") return exits.has(rank) ? "stopped" : "stopping";
  if (run.status === "interrupted") return "stopped";
  if (cause?.rank === rank) return !cause.is_certain ? "suspected" : cause.kind === "hang" ? "hung" : "failed";
  if (exits.has(rank)) return !exits.get(rank) ? "finished" : hostStatus === "stopped" ? "stopped" : "failed";
  if (ABSENT.includes(hostStatus)) return nameStatus(run, hostStatus);
  if (run.phase !== "training") return cause ? "stopped" : "–";
  if (stall?.rank === rank && stall.suspects.includes(host)) return "suspected";
  if (run.status === "starting") return STATES[state] ?? (hostStatus === "restarting" ? hostStatus : "starting");
  if (straggler?.rank === rank) return "straggler";
  if (monitored === undefined && omitted && run.progress.monitored) return "–";
  return STATES[state] ?? (finished ? "finishing" : !monitored ? "not monitored" : stall ? "stalled" : run.status === "paused" ? "paused" : "training");
}

export function showRanks(latest) {
  run = latest;
  const isLive = run.phase === "training";
  const query = filter.value.trim();
  const matches = [...listRanks()].filter(({ rank, host }) => (/^\d+$/.test(query) ? rank === Number(query) : host.includes(query)));
  const exits = new Map(run.members.flatMap((member) => member.exits.map(({ rank, code }) => [rank, code])));
  const statuses = new Map(run.members.map(({ host, status }) => [host, status]));
  const rows = matches.slice(0, MAX_ROWS).map((item) => {
    const isMeasured = isLive && !exits.has(item.rank) && !ABSENT.includes(statuses.get(item.host));
    const format = (value, toText) => (isMeasured && Number.isFinite(value) ? toText(value) : "–");
    const usage = [format(item.cpu_percent, (percent) => `${Math.round(percent)}%`), format(item.rss_bytes, formatBytes)];
    return [item.rank, item.host, describe(item, exits, statuses.get(item.host)), item.pid ?? "–", format(item.idle_secs, (secs) => `${duration(secs)} ago`), ...usage];
  });
  allStacks.hidden = !isLive;
  updateSection("ranks", [rows, matches.length, isLive, Boolean(run.progress)], () => {
    if (!run.progress) return [];
    const buttons = (rank) => [button("logs", "Logs", rank), isLive ? button("stacks", "Stack", rank) : ""];
    const describeRow = (index) => {
      const [rank, host, state] = rows[index];
      const isOdd = ["suspected", "hung", "failed", "lost"].includes(state) || statuses.get(host) === "silent";
      return { key: rank, className: isOdd ? "odd" : "" };
    };
    const element = table(["Rank", "Host", "State", "PID", "Last progress", "CPU", "Memory", "Show"], rows.map((row) => [...row, buttons(row[0])]), describeRow);
    rows.forEach(([, host], index) => (element.tBodies[0].rows[index].cells[1].title = sanitize(host)));
    const more = matches.length - rows.length;
    return [element, create("small", {}, more ? `Filter to see ${counted(more, "more rank")}.` : rows.length ? "" : "No rank matches.")];
  });
}

function button(kind, label, rank) {
  return create("button", { id: `${kind}-${rank}`, ariaLabel: `${label} of rank ${rank}`, onclick: () => inspect(kind, rank) }, label);
}

/** Plot the current round's collectives per second. */
export function showProgress({ progress, phase, status, round }) {
  updateSection("progress", progress && [status, progress.finished, progress.monitored, progress.series, progress.hang_timeout_secs], () => {
    if (!progress) return [];
    const { monitored, series, hang_timeout_secs: timeout } = progress;
    const limit = timeout ? `A stall of ${duration(timeout)} ends the round.` : status === "stalled" ? "" : "Stalls are only reported. Set --hang-timeout to end them.";
    const note = create("p", { className: "keys", hidden: phase !== "training" || status === "starting" || progress.finished }, monitored ? limit : "Progress is not monitored: no rank reports PyTorch collectives.");
    const peak = Math.max(0, ...series.map(([, rate]) => rate));
    if (!peak || series.length < 2) return note.hidden ? [] : [note];
    const [start, end] = [series[0][0], series.at(-1)[0]];
    const line = series.map(([at, rate]) => `${(WIDTH * (at - start)) / (end - start || 1)} ${HEIGHT * (1 - (0.8 * rate) / peak)}`).join("L");
    const drawing = createSvg(
      "svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      createSvg("path", { class: "area", d: `M0 ${HEIGHT}L${line}V${HEIGHT}Z` }),
      createSvg("path", { class: "line", d: `M${line}` }),
    );
    const scale = create("div", { className: "goal" }, create("span", {}, `${counted(Number(peak.toPrecision(3)), "collective")}/s${round ? ` in round ${round}` : ""}`));
    const axis = create("p", { className: "axis" }, create("span", {}, duration(start)), create("span", {}, duration(end)));
    return [create("div", { className: "plot" }, drawing, scale), axis, note];
  });
}
