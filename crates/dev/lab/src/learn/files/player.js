// The current position in a run. It advances either event by event, or continuously in simulated time.

import { isStill } from "./dom.js";
import { knows } from "./run.js";

/** The maximum duration of the animation between two events, and the reading time per character, in milliseconds. */
const STEP_MS = 1600;
const READING_MS = 45;

/** One simulated millisecond is stretched to at most this many real milliseconds. */
const SLOWDOWN_MAX = 60;

/** The maximum duration of a step in which nothing moves. */
const STILL_MS = 150;

export class Player {
  /** `show` is called after each change. */
  constructor(show) {
    this.show = show;
    this.isPlaying = false;
    /** Simulated milliseconds per real millisecond; 0 plays event by event. */
    this.speed = 0;
    /** The number of the current animation. An animation stops when this number changes. */
    this.movement = 0;
  }

  load(run, place = run.first) {
    this.run = run;
    this.goToEvent(place);
  }

  get event() {
    return this.run.events[this.place];
  }

  get isAtEnd() {
    return this.place >= this.run.events.length - 1;
  }

  pause() {
    this.movement += 1;
    this.isPlaying = false;
    this.target = null;
  }

  goToEvent(place) {
    this.pause();
    this.set(this.run.events[place].at, place);
  }

  set(time, place) {
    Object.assign(this, { time, place });
    this.show();
  }

  back() {
    const from = this.isPlaying ? this.place : this.target ?? this.place;
    this.goToEvent(Math.max(this.run.first, from - 1));
  }

  /** Moves to the next event. A running animation is completed first, so that no key press is lost. */
  next() {
    const { target, isPlaying } = this;
    if (target !== null) this.goToEvent(target);
    // During playback, no key press started that animation, so completing it already counts as this step.
    if (target !== null && isPlaying) return;
    this.pause();
    this.step();
  }

  play() {
    if (this.isAtEnd) this.goToEvent(this.run.first);
    this.pause();
    this.isPlaying = true;
    this.show();
    if (!this.speed) return this.playEvents();
    const [from, duration] = [this.time, (this.run.end - this.time) / this.speed];
    this.animate(duration, (part) => {
      const time = from + part * (this.run.end - from);
      this.set(time, Math.max(this.place, this.run.eventAt(time)));
    }, () => this.goToEvent(this.run.events.length - 1));
  }

  playEvents() {
    if (this.isAtEnd) return this.goToEvent(this.place);
    this.step(() => {
      this.animate(1000 + READING_MS * this.event.text.length, () => {}, () => this.playEvents());
    });
  }

  /** Animates the time until the next event, and then shows the event. */
  step(done = () => {}) {
    if (this.isAtEnd) return;
    const [from, target] = [this.time, this.place + 1];
    const length = this.run.events[target].at - from;
    this.target = target;
    const isMoving = knows(this.event, "Timer") || this.run.messagesIn(from, from + length, this.event).length;
    const duration = isStill() ? 0 : Math.min(isMoving ? STEP_MS : STILL_MS, length * SLOWDOWN_MAX);
    // The animation slows down toward its end, when the messages that cause the event are in flight.
    this.animate(duration, (part) => this.set(from + length * (1 - (1 - part) ** 3), this.place), () => {
      this.target = null;
      this.set(from + length, target);
      done();
    });
  }

  /** Calls `move` with fractions from 0 to 1 for `duration` milliseconds, and then `done`. */
  animate(duration, move, done) {
    const [movement, begin] = [this.movement, performance.now()];
    const frame = () => {
      if (movement !== this.movement) return;
      const passed = performance.now() - begin;
      if (passed >= duration) return done();
      move(passed / duration);
      requestAnimationFrame(frame);
    };
    frame();
  }
}
