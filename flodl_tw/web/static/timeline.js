// The timeline of the whole run, from the same data as flodl-tw report.

import { counted, create, createLines, duration, formatSecs, hasEnded, nameStatus, updateSection } from "./elements.js";
import { describeRoundSteps } from "./steps.js";

const MAX_LINES = 12;

/** Show the segments and rounds, and the time left in the first join window. The document is `age` seconds old. */
export function showTimeline(run, age) {
  const { segments, totals, activity, secs, rounds } = run.report;
  const parts = segments.map(({ kind, start, end }) => [kind, end - start]);
  if (activity) parts.at(-1)[1] += age;
  const sums = Object.entries(totals).map(([kind, total]) => [kind, total + (kind === activity ? age : 0)]);
  const whole = sums.reduce((sum, [, total]) => sum + total, 0);
  const keys = sums.filter(([, total]) => total >= 0.05).map(([kind, total]) => [kind, `${nameStatus(run, kind)} ${formatSecs(total)} (${Math.round((100 * total) / whole)}%)`]);
  if (parts[0]?.[0] === "mixed") keys.push(["mixed", "earlier time, merged"]);
  for (const [kind, left, label] of run.window.open && !run.window.idle && !rounds.length ? listCountdowns(run, age) : []) {
    parts.push([kind, left]);
    keys.push([kind, `${duration(left)} ${label}`]);
  }
  const ended = rounds.filter(({ round }) => round < run.round);
  const strip = create("div", { className: "strip", ariaHidden: "true" });
  for (const [kind, length] of parts) {
    // Factors that add up to less than 1 would not fill the strip.
    strip.appendChild(create("span", { className: kind, title: `${nameStatus(run, kind)} for ${formatSecs(length)}` })).style.flexGrow = 1000 * length;
  }
  for (const { end } of ended) strip.appendChild(create("i")).style.left = `${(100 * end) / (secs + age)}%`;
  const legend = keys.map(([kind, text]) => create("span", { className: `key ${kind}` }, text));
  updateSection("phases", keys, () => [strip, create("p", { className: "keys" }, ...legend)]);

  const isAvailable = (host) => !hasEnded(run) && !run.quarantine.some((entry) => entry.host === host) && !run.silent_hosts.includes(host);
  const waiting = run.waiting.filter(({ host }) => isAvailable(host));
  updateSection("rounds", [ended, run.rounds, run.details, waiting], () => {
    const spares = waiting.map(({ host, ranks }) => create("li", {}, create("b", {}, host), ` is a spare with ${counted(ranks, "rank")}`));
    const lines = [...ended.slice(-MAX_LINES).map((entry) => describeRound(run, entry)), ...spares.slice(0, MAX_LINES)];
    return lines.length ? [create("ul", {}, ...lines)] : [];
  });
}

/** Describe an earlier round. Only the last one shows its details at first, unless the headline has the same. */
function describeRound(run, ended) {
  const { round, start, end, result, cause } = ended;
  const [headline, ...details] = run.rounds.find((entry) => entry.round === round)?.lines ?? [cause];
  const verb = result === "restarted" ? "ended" : nameStatus(run, result);
  const title = [create("b", {}, `Round ${round}`), ` ${verb} after ${formatSecs(end - start)}${headline ? `: ${headline}` : ""}`];
  if (ended.steps) title.push(" ", create("small", {}, describeRoundSteps(ended)));
  if (!details.length) return create("li", {}, ...title);
  const open = round === run.round - 1 && !details.some((line) => run.details.includes(line));
  const key = `${run.run_id} ${round} ${open}`;
  const body = create("div", { className: "lines" }, ...createLines(details));
  return create("li", { key }, create("details", { open }, create("summary", {}, ...title), body));
}

function listCountdowns({ window }, age) {
  const isManual = window.start === "manual";
  const hasQuorum = window.usable_ranks >= window.quorum;
  const closes = Math.max(0, (window.closing.secs ?? 0) - age);
  const more = hasQuorum && !isManual ? 0 : (window.cap_secs_left ?? 0) - age - closes;
  const countdowns = [["left", closes, "until the window closes"], ["late", more, hasQuorum ? "left to start" : closes ? "more to reach a quorum" : "left to reach a quorum"]];
  return countdowns.filter(([, secs]) => secs >= 1);
}
