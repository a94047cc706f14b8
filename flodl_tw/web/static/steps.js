// The job's step, its last save and each round's steps. core/status/step_text.py has the same wording.

import { counted, create, duration, hasEnded, updateSection } from "./elements.js";

const formatNumber = (number) => number.toLocaleString("en");

function formatRoughly(secs) {
  const whole = Math.max(1, Math.round(secs));
  return whole >= 120 && whole < 3600 ? `${Math.round(whole / 60)} min` : duration(whole);
}

function describeRepeated({ count, secs, is_lower_bound: isLowerBound }) {
  return `${isLowerBound ? "at least " : ""}${counted(count, "step")}${secs === null ? "" : ` (about ${formatRoughly(secs)})`}`;
}

export function describeRoundSteps({ steps, repeated_steps: repeated, end }) {
  const bound = end !== null && !steps.is_final ? "at least " : "";
  let text = `from step ${formatNumber(steps.first_step)} to ${bound}${formatNumber(steps.step)}`;
  if (steps.is_later_training) text += " in its latest training";
  if (repeated?.count) text += `; the restart undid ${describeRepeated(repeated)}`;
  return text;
}

function describePosition({ step, total_steps: total, secs_left: left }, isConnected) {
  let text = `Step ${formatNumber(step)}`;
  if (total) text += ` of ${formatNumber(total)} (${Math.floor((100 * step) / total)}%)`;
  if (left !== null && isConnected) text += `, about ${formatRoughly(left)} left`;
  return text;
}

function createBar({ step, total_steps: total, saved_step: saved }) {
  const share = (value) => `${Math.min(100, (100 * value) / total)}%`;
  const bar = create("div", { className: "meter", role: "progressbar", ariaLabel: "Steps", ariaValueMax: total, ariaValueNow: Math.min(step, total) });
  bar.appendChild(create("span")).style.width = share(step);
  if (saved !== null) bar.appendChild(create("i")).style.left = share(saved);
  return bar;
}

/** Show the progress bar. The document is `age` seconds old. */
export function showSteps(run, age, isConnected) {
  const { steps, report } = run;
  if (!steps) return updateSection("steps", null, () => []);
  const notes = [];
  if (steps.saved_step !== null) {
    const hasAge = steps.saved_at !== null && isConnected && !hasEnded(run);
    const ago = hasAge ? `, ${formatRoughly(report.secs + age - steps.saved_at)} ago` : "";
    const bound = hasEnded(run) && !steps.is_final ? " or later" : "";
    notes.push([steps.total_steps ? "saved" : "", `saved at step ${formatNumber(steps.saved_step)}${bound}${ago}`]);
  }
  if (steps.round > 0 && steps.round === run.round) notes.push(["", `round ${steps.round} began at step ${formatNumber(steps.first_step)}`]);
  if (report.repeated_steps?.count) notes.push(["", `restarts undid ${describeRepeated(report.repeated_steps)}`]);
  const position = describePosition(steps, isConnected);
  updateSection("steps", [position, notes], () => [
    create("p", { className: "position" }, position),
    ...(steps.total_steps ? [createBar(steps)] : []),
    create("p", { className: "keys" }, ...notes.map(([className, text]) => create("span", { className }, text))),
  ]);
}
