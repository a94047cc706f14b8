// Start, restart and abort buttons with a confirmation dialog. The token is never stored.

import { counted, create, hasEnded } from "./elements.js";
import { TokenPrompt } from "./token.js";

const bar = document.getElementById("operator");
const statusLine = create("p", { id: "answer", role: "status" });
const title = create("h2");
const text = create("p");
const reason = create("input", { name: "reason", maxLength: 200, autocomplete: "off" });
const prompt = new TokenPrompt();
const reasonLabel = create("label", {}, "Reason (logged and sent to every host)", reason);
const submit = create("button", { type: "submit" });
const cancel = create("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
const form = create("form", {}, title, text, reasonLabel, prompt.element, prompt.errorLine, create("p", { className: "buttons" }, cancel, submit));
const dialog = create("dialog", {}, form);
document.body.append(dialog);
let run = null;
let action = null;

const ACTIONS = {
  start: {
    name: "Start",
    isVisible: () => run.window.open && !run.report.stop && run.window.start !== "auto" && !run.window.armed,
    blocker: () => (run.joined_ranks < run.window.quorum ? `The quorum of ${counted(run.window.quorum, "rank")} is not met.` : ""),
    describe: () => "Closes the join window and starts with the hosts that have joined.",
    done: () => "Started.",
  },
  restart: {
    name: "Restart",
    isVisible: () => run.phase === "training",
    blocker: () => run.no_round ?? "",
    describe: () => "Stops and restarts every rank. This does not count toward --max-restarts.",
    done: () => "Restarting.",
  },
  abort: {
    name: "Abort",
    isVisible: () => !hasEnded(run),
    describe: () => `Stops every rank and ends the run.${run.no_round === null ? " To start another round, use Restart." : ""}`,
    done: () => "Aborted.",
  },
};
const buttons = Object.entries(ACTIONS).map(([name, { name: label }]) => create("button", { id: name, onclick: () => confirmAction(name) }, label));
bar.append(...buttons, statusLine);

export function updateButtons(latest) {
  const isNextRun = run !== null && run.run_id !== latest.run_id;
  if (isNextRun || run?.round !== latest.round) statusLine.textContent = "";
  run = latest;
  // Confirming would act on another run than the one that the dialog describes, or on none.
  if (dialog.open && (isNextRun || !ACTIONS[action].isVisible())) closeConfirmation();

  for (const button of buttons) {
    const { isVisible, blocker } = ACTIONS[button.id];
    button.hidden = !isVisible();
    button.title = blocker?.() ?? "";
    button.disabled = Boolean(button.title);
  }
}

export function closeConfirmation() {
  dialog.close();
}

function confirmAction(name) {
  action = name;
  const { name: label, describe } = ACTIONS[name];
  const size = `${counted(run.joined_ranks, "rank")} on ${counted(run.joined_hosts, "host")}`;
  title.textContent = `${label} ${name === "start" ? "with " : ""}${size}?`;
  dialog.ariaLabel = title.textContent;
  text.textContent = describe();
  submit.textContent = label;
  reasonLabel.hidden = name === "start";
  statusLine.textContent = "";
  dialog.showModal();
}

form.onsubmit = async (event) => {
  event.preventDefault();
  submit.disabled = true;
  const body = action !== "start" && reason.value.trim() ? JSON.stringify({ reason: reason.value.trim() }) : "";
  const result = await prompt.post(action, body, action);
  submit.disabled = false;
  if (result) {
    statusLine.textContent = ACTIONS[action].done();
    dialog.close();
  }
};
dialog.onclose = () => {
  reason.value = "";
  prompt.clear();
};
