// The stream of pictures, and how it heals. An `EventSource` could not send the token.

import { request } from "./api.js";

/** Without a picture for so long the connection counts as lost: one comes every 200 ms. */
const SILENCE_MS = 3000;

/** How soon to try again. */
const RETRY_MS = 1000;

/** The reason for the end of a stream that is no failure. */
const PAGE_IS_HIDDEN = "hidden";

/**
 * Calls `onPicture(picture, isWhole)` for each picture, and `onLost()` at each try that failed. Tries again for ever.
 * A hidden page has no stream, because each event would extend the life of its token.
 */
export async function follow(path, onPicture, onLost) {
  for (;;) {
    while (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
    const stream = new AbortController();
    const hide = () => stream.abort(PAGE_IS_HIDDEN);
    document.addEventListener("visibilitychange", hide);
    await read(path, onPicture, stream).catch(() => {});
    document.removeEventListener("visibilitychange", hide);
    if (stream.signal.reason === PAGE_IS_HIDDEN) continue;
    onLost();
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** Reads server-sent events until they end. */
async function read(path, onPicture, stream) {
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
      if (field("data")) onPicture(JSON.parse(field("data")), field("event") === "whole");
    }
  }
}
