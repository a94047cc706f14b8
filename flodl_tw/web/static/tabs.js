// Shares a browser's connections between tabs. It opens only six to a server, and each event stream occupies one.

const MAX_STREAMS = 3;

/** The right to keep an event stream open, which the tabs that the user has opened or visited last hold. */
export class StreamShare {
  #channel = new BroadcastChannel("flodl-tw");
  #id = Math.random();
  #claimedAt = 0;
  #newerTabs = new Set();
  #isNeeded;

  /**
   * `isNeeded` returns whether the tab has a controller to follow. `onLost` is called when other tabs take the share,
   * and `onFinal` with a final document that another tab received.
   */
  constructor({ isNeeded, onLost, onFinal }) {
    this.#isNeeded = isNeeded;
    this.#channel.onmessage = ({ data: { id, claimedAt, isClosed, final, page } }) => {
      const wasHeld = this.isHeld;
      if (isClosed) this.#newerTabs.delete(id);
      // Tabs that a browser restores together receive each other's claims.
      else if (claimedAt > this.#claimedAt) this.#newerTabs.add(id);
      if (wasHeld && !this.isHeld) onLost();

      // Behind a proxy, the dashboards of several jobs share an origin.
      if (final && page === location.pathname && !this.isHeld) onFinal(final);
    };

    document.addEventListener("visibilitychange", () => document.hidden || this.claim());
    addEventListener("focus", () => this.claim());
    addEventListener("pagehide", () => this.release());
    this.claim();
  }

  get isHeld() {
    return this.#newerTabs.size < MAX_STREAMS;
  }

  /** Let an older tab have this one's share. */
  release() {
    this.#channel.postMessage({ id: this.#id, isClosed: true });
  }

  relayFinal(final) {
    this.#channel.postMessage({ final, page: location.pathname });
  }

  claim() {
    if (!this.#isNeeded()) return;
    this.#claimedAt = Date.now() + this.#id;
    this.#newerTabs.clear();
    this.#channel.postMessage({ id: this.#id, claimedAt: this.#claimedAt });
  }
}
