// Runs a request that may take many seconds, without holding up the rest of the page.

/** How long `run` waits, so that a quick result is drawn together with everything else. */
const PATIENCE_MS = 300;

/** After a failure, the work is repeated after a pause of this many times its own duration. */
const RETRY_PAUSE = 5;

export class Task {
  isRunning = false;
  /** Why the last run has failed. Empty if it has succeeded. */
  problem = "";
  retryAt = 0;

  /**
   * Starts `work` unless the previous run is still in progress, and waits briefly for it.
   * @param {() => Promise<void>} work
   */
  async run(work) {
    if (this.isRunning || performance.now() < this.retryAt) return;
    await Promise.race([this.finish(work), new Promise((resolve) => setTimeout(resolve, PATIENCE_MS))]);
  }

  /** @param {() => Promise<void>} work */
  async finish(work) {
    const begun = performance.now();
    this.isRunning = true;
    try {
      await work();
      this.problem = "";
    } catch (failure) {
      this.problem = messageOf(failure);
      this.retryAt = performance.now() + RETRY_PAUSE * (performance.now() - begun);
    }
    this.isRunning = false;
  }
}

/** @param {unknown} failure */
export function messageOf(failure) {
  return failure instanceof Error ? failure.message : String(failure);
}
