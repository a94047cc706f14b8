// The credentials of the page's requests: the key in its link, and the token prompt of the dialogs.

import { create, setText } from "./elements.js";

/** Add the credential from the page's own URL. A cookie would also reach every other port of the host. */
export function addKey(path) {
  const url = new URL(path, location.href);
  for (const [name, value] of new URLSearchParams(location.search)) {
    if (name === "view" || name === "token") url.searchParams.append(name, value);
  }
  return url;
}

/** Send a request, with the token if there is one. Return null if the controller does not respond. */
export function post(path, body, token) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  return fetch(path, { method: "POST", headers, body }).catch(() => null);
}

export class TokenPrompt {
  acceptedToken = "";
  // Not a password field, because browsers would offer to save the token.
  #input = create("input", { className: "secret", autocomplete: "off", spellcheck: false });
  #help = create("div", { className: "help" });
  errorLine = create("p", { className: "wrong", role: "alert" });
  element = create("div", { hidden: true }, this.#help, create("label", {}, "Token", this.#input));

  get isAsking() {
    return !this.element.hidden;
  }

  /** Return the response, or show its error and return null. `command` does the same from a terminal. */
  async post(path, body, command) {
    const token = encodeURIComponent(this.#input.value.trim());
    const reply = await post(path, body, token);
    if (reply?.ok) this.acceptedToken = token;
    const result = (await reply?.json().catch(() => null)) ?? {};
    this.element.hidden = !result.needs_token;
    if (result.needs_token) {
      this.#help.replaceChildren(...explain(result.job_id, command));
      this.#input.select();
    }
    const error = result.needs_token ? token && "That token is wrong." : (result.error ?? "The controller did not respond.");
    setText(this.errorLine, reply?.ok ? "" : error);
    return reply?.ok ? result : null;
  }

  clear() {
    this.acceptedToken = this.#input.value = this.errorLine.textContent = "";
    this.element.hidden = true;
  }
}

function explain(job, command) {
  if (!job) return [create("p", {}, "Paste the 32 hex digits from the controller's --token-file, or from the token file that its log names.")];
  return [
    create("p", {}, "Only the job's owner may do this. Run this on the machine that printed the job ID, and paste the token below:"),
    create("pre", {}, `cat "\${XDG_STATE_HOME:-$HOME/.local/state}/flodl-tw/jobs/${job}/token"`),
    create("p", {}, "Or use the terminal there, which needs no token:"),
    create("pre", {}, `flodl-tw ${command} --job ${job}`),
  ];
}
