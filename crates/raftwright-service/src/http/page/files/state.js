// What the page knows of the cluster, from the pictures that it got.

/** Seconds that the plots show. */
export const HISTORY_S = 180;

const EVENTS_MAX = 300;

export class State {
  constructor() {
    this.time = 0;
    /** The server that the page comes from; null if it is `raft dev`. */
    this.own = null;
    this.cluster = null;
    /** Entries of each log that are told at most. */
    this.tailMax = 0;
    this.job = null;
    /** Members as they were told, each with its `tail`; `before` is the status one picture ago. */
    this.members = [];
    this.events = [];
    /** Events that came with the last picture. */
    this.changes = [];
    /** One sample a second for the plots. */
    this.samples = [];
    /** Times at which another leader was seen. */
    this.elections = [];
    this.leaderBefore = null;
  }

  /** Takes a picture in. A whole one stands for itself, others bring only what is new. */
  take(picture, isWhole) {
    const known = new Map(this.members.map((member) => [member.address, member]));
    this.members = picture.members.map((member) => {
      const before = known.get(member.address);
      member.tail ??= before?.tail ?? [];
      member.before = before?.error ? null : before?.status ?? null;
      return member;
    });
    this.time = picture.time;
    this.own = picture.own;
    this.tailMax = picture.tail_max;
    this.job = picture.job;
    this.changes = picture.events;
    this.events = (isWhole ? picture.events : this.events.concat(picture.events)).slice(-EVENTS_MAX);
    this.forgetOtherCluster();
    this.sample();
  }

  /** The member that leads: the one of the highest term, if several think so. */
  get leader() {
    const leads = (member) => !member.error && member.status?.role === "leader";
    const byTerm = (a, b) => b.status.term - a.status.term;
    return this.members.filter(leads).sort(byTerm)[0] ?? null;
  }

  /** The highest term that anybody told. */
  get term() {
    return this.highest("term");
  }

  /** The highest index that is known to be committed. */
  get commit() {
    return this.highest("commit_index");
  }

  get answering() {
    return this.members.filter((member) => member.status && !member.error);
  }

  /** The highest value of a figure among those that answer. */
  highest(figure) {
    return Math.max(0, ...this.answering.map((member) => member.status[figure]));
  }

  /** What a member is, in one word. */
  static role(member) {
    if (member.error) return "silent";
    if (!member.status) return "unknown";
    const role = member.status.role;
    return role === "follower" && !member.voter ? "learner" : role;
  }

  /** What was measured of one cluster says nothing about the next one at the same address. */
  forgetOtherCluster() {
    const cluster = this.answering.find((member) => member.status.cluster)?.status.cluster;
    if (!cluster || cluster === this.cluster) return;
    this.cluster = cluster;
    this.samples = [];
    this.elections = [];
    this.leaderBefore = null;
  }

  /** Only a leader knows what is committed: without one there is nothing to measure. */
  sample() {
    const leader = this.leader;
    if (!leader) return;
    if (leader.address !== this.leaderBefore) {
      if (this.leaderBefore) this.elections.push(this.time);
      this.leaderBefore = leader.address;
    }
    const last = this.samples.at(-1);
    if (last && this.time - last.time < 1000) return;
    const seconds = last ? (this.time - last.time) / 1000 : Infinity;
    // A leader that has just started may not know yet what was committed before.
    const commit = Math.max(leader.status.commit_index, last?.commit ?? 0);
    // After a gap the rate of the whole gap would be no answer for any of its seconds.
    const rate = seconds > 5 ? null : (commit - last.commit) / seconds;
    // The server tells latencies of the last minute: they count while entries are committed.
    const { request_p50_us, request_p99_us } = rate ? leader.status.stats : {};
    const [half, most] = [request_p50_us || null, request_p99_us || null];
    this.samples.push({ time: this.time, commit, rate, half, most });
    const oldest = this.time - HISTORY_S * 1000;
    while (this.samples[0]?.time < oldest) this.samples.shift();
    while (this.elections[0] < oldest) this.elections.shift();
  }
}
