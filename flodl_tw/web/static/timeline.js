// The timeline of the whole run, from the same data as flodl-tw report.

import { counted, create, duration, updateSection } from "./elements.js";

const MAX_LINES = 12;

/** Show the segments and rounds, and the time left in the first join window. The document is `age` seconds old. */
export function showTimeline(run, age) {
  const { segments, totals, activity, secs, rounds } = run.report;
  const parts = segments.map(({ kind, start, end }) => [kind, end - start]);
  if (activity) parts.at(-1)[1] += age;
  const sums = Object.entries(totals).map(([kind, total]) => [kind, total + (kind === activity ? age : 0)]);
  const keys = sums.filter(([, total]) => total >= 0.05).map(([kind, total]) => [kind, `${kind} ${duration(total)}`]);
  if (parts[0]?.[0] === "mixed") keys.push(["mixed", "earlier time, merged"]);
  for (const [kind, left, label] of run.window.open && !rounds.length ? listCountdowns(run, age) : []) {
    parts.push([kind, left]);
    keys.push([kind, `${label}, ${duration(left)}`]);
  }
  updateSection("phases", [keys, rounds, run.waiting, run.round], () => {
    const strip = create("div", { className: "strip", ariaHidden: "true" });
    for (const [kind, length] of parts) {
      // Factors that add up to less than 1 would not fill the strip.
      strip.appendChild(create("span", { className: kind, title: `${kind} ${duration(length)}` })).style.flexGrow = 1000 * length;
    }
    const lines = rounds.filter(({ round }) => round < run.round).map(({ round, end, cause, result }) => {
      strip.appendChild(create("i")).style.left = `${(100 * end) / (secs + age)}%`;
      return create("li", {}, create("b", {}, `Round ${round}`), ` ended ${duration(end)} into the run: ${cause ?? result}`);
    });
    lines.push(...run.waiting.map(({ host, ranks }) => create("li", {}, create("b", {}, host), ` is a spare with ${counted(ranks, "rank")}`)));
    const legend = keys.map(([kind, text]) => create("span", { className: `key ${kind}` }, text));
    return [strip, create("p", { className: "keys" }, ...legend), create("ul", {}, ...lines.slice(-MAX_LINES))];
  });
}

function listCountdowns({ window, joined_ranks: joined }, age) {
  const isManual = window.start === "manual";
  const hasQuorum = joined >= window.quorum;
  const closes = isManual ? 0 : Math.max(0, (window.window_secs_left ?? 0) - age);
  const more = hasQuorum && !isManual ? 0 : (window.cap_secs_left ?? 0) - age - closes;
  const countdowns = [["left", closes, "until the window closes"], ["late", more, hasQuorum ? "for the start" : "more for a quorum"]];
  return countdowns.filter(([, secs]) => secs >= 1);
}
