// Reads the stream of cluster updates, and reconnects when it fails. `EventSource` is not used because it cannot send the token.

import { request } from "./api.js";

/** The connection counts as lost after this long without an update. Updates normally arrive every 200 ms. */
const SILENCE_MS = 3000;

/** The delay before reconnecting. */
const RETRY_MS = 1000;

/** The abort reason when the stream is closed on purpose. */
const PAGE_IS_HIDDEN = "hidden";

/**
 * Calls `onUpdate(update, isWhole)` for each update, and `onLost()` after each failed attempt. Retries forever.
 * A hidden page has no stream, because each event would extend the life of its token.
 */
export async function follow(path, onUpdate, onLost) {
  for (;;) {
    while (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
    const stream = new AbortController();
    const hide = () => stream.abort(PAGE_IS_HIDDEN);
    document.addEventListener("visibilitychange", hide);
    await read(path, onUpdate, stream).catch(() => {});
    document.removeEventListener("visibilitychange", hide);
    if (stream.signal.reason === PAGE_IS_HIDDEN) continue;
    onLost();
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** Reads server-sent events until they end. */
async function read(path, onUpdate, stream) {
  const watch = () => setTimeout(() => stream.abort(), SILENCE_MS);
  let watchdog = watch();
  const response = await request(path, { signal: stream.signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", piece; response.ok && !(piece = await reader.read()).done; ) {
    clearTimeout(watchdog);
    watchdog = watch();
    const events = (rest + piece.value).split("\n\n");
    rest = events.pop();
    for (const lines of events.map((event) => event.split("\n"))) {
      const field = (name) => lines.find((line) => line.startsWith(`${name}:`))?.slice(name.length + 1).trim();
      if (field("data")) onUpdate(JSON.parse(field("data")), field("event") === "whole");
    }
  }
}
