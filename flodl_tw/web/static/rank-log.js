// A rank's output by round, for the output section and the Logs dialog. Each request asks only for the new bytes.

const MAX_LINES = 1000;
const MAX_UNTRIMMED_LINES = 10_000;

export class RankLog {
  rounds = [];
  #reading = Promise.resolve();

  /** `send` posts a body to the route for logs, and returns the response's JSON or null. */
  constructor(rank, send) {
    this.rank = rank;
    this.send = send;
  }

  /** Read the new lines after any read that is under way. Return the response. */
  read() {
    this.#reading = this.#reading.then(() => this.#readNow());
    return this.#reading;
  }

  async #readNow() {
    // A progress bar on the last line is read again, and replaced.
    const offsets = Object.fromEntries(this.rounds.map(({ key, bar_offset: offset }) => [key, offset]));
    const result = await this.send(JSON.stringify({ rank: this.rank, offsets }));
    if (result?.rounds) this.rounds = result.rounds.map((part) => this.#merge(part));
    return result;
  }

  #merge(part) {
    const last = this.rounds.find(({ key }) => key === part.key);
    if (!last) return { ...part, isCut: part.skipped_bytes > 0 };
    if (!part.lines.length) return { ...last, failed: part.failed, error: part.error };

    const earlier = last.lines.slice(0, last.bar_offset < last.offset ? -1 : undefined);
    const gap = part.skipped_bytes ? ["…"] : [];
    return { ...part, isCut: last.isCut, lines: [...earlier, ...gap, ...part.lines] };
  }

  /**
   * Call `render`, and keep the element that `findView` returns at the end of the output if it was there.
   * Old lines are dropped only then, because that would move the text that the user is reading or has selected.
   */
  show(findView, render) {
    const view = findView();
    const isSelecting = view && !getSelection().isCollapsed && view.contains(getSelection().anchorNode);
    const isFollowing = !view || (!isSelecting && view.scrollTop + view.clientHeight >= view.scrollHeight - 4);

    const maxLines = isFollowing ? MAX_LINES : MAX_UNTRIMMED_LINES;
    for (const part of this.rounds.filter(({ lines }) => lines.length > maxLines)) {
      part.lines = part.lines.slice(-MAX_LINES);
      part.isCut = true;
    }

    render();
    if (isFollowing) findView()?.scrollTo(0, findView().scrollHeight);
  }
}
