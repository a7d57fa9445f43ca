// The cluster state, built from the updates that the page has received.

/** The time span of the plots, in seconds. */
export const HISTORY_S = 180;

const EVENTS_MAX = 300;

export class State {
  constructor() {
    this.time = 0;
    /** The server that serves the page; null if it is `raft dev`. */
    this.own = null;
    this.cluster = null;
    /** The maximum number of entries that the server sends for each log. */
    this.tailMax = 0;
    this.job = null;
    /** The server's diagnosis of the cluster. The page shows it, and makes no checks of its own. */
    this.findings = [];
    this.incidents = [];
    /** The members as reported, each with the `tail` of its log. `before` is a member's status in the previous update. */
    this.members = [];
    this.events = [];
    /** Events that came with the last update. */
    this.changes = [];
    /** One sample a second for the plots. */
    this.samples = [];
    /** The times at which the leader changed. */
    this.elections = [];
    this.leaderBefore = null;
  }

  /** Applies an update. A whole update replaces the state; any other contains only new log tails and events. */
  take(update, isWhole) {
    const known = new Map(this.members.map((member) => [member.address, member]));
    this.members = update.members.map((member) => {
      const before = known.get(member.address);
      member.tail ??= before?.tail ?? [];
      member.before = before?.error ? null : before?.status ?? null;
      return member;
    });
    this.time = update.time;
    this.own = update.own;
    this.tailMax = update.tail_max;
    this.job = update.job;
    this.findings = update.findings;
    this.incidents = update.incidents;
    this.changes = update.events;
    this.events = (isWhole ? update.events : this.events.concat(update.events)).slice(-EVENTS_MAX);
    this.forgetOtherCluster();
    this.sample();
  }

  /** The leader. If several members claim the role, this is the one with the highest term. */
  get leader() {
    const leads = (member) => !member.error && member.status?.role === "leader";
    const byTerm = (a, b) => b.status.term - a.status.term;
    return this.members.filter(leads).sort(byTerm)[0] ?? null;
  }

  /** The highest term that any responsive member reports. */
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

  /** Returns the highest value of a status field among the responsive members, or else the last known one. */
  highest(field) {
    const members = this.answering.length ? this.answering : this.members;
    return Math.max(0, ...members.map((member) => member.status?.[field] ?? 0));
  }

  /** Returns a member's role as one word. */
  static role(member) {
    if (member.error) return "silent";
    if (!member.status) return "unknown";
    const role = member.status.role;
    return role === "follower" && !member.voter ? "learner" : role;
  }

  /** Discards the measurements if a different cluster is now running at the same address. */
  forgetOtherCluster() {
    const cluster = this.answering.find((member) => member.status.cluster)?.status.cluster;
    if (!cluster || cluster === this.cluster) return;
    this.cluster = cluster;
    this.samples = [];
    this.elections = [];
    this.leaderBefore = null;
  }

  /** Adds a sample for the plots. Only a leader knows the current commit index, so there is no sample without one. */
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
    // The average over a long gap would misrepresent each second in it, so no rate is recorded.
    const rate = seconds > 5 ? null : (commit - last.commit) / seconds;
    // The server reports latencies over the last minute, so they are plotted only while entries are being committed.
    const { request_p50_us, request_p99_us } = rate ? leader.status.stats : {};
    const [half, most] = [request_p50_us || null, request_p99_us || null];
    this.samples.push({ time: this.time, commit, rate, half, most });
    const oldest = this.time - HISTORY_S * 1000;
    while (this.samples[0]?.time < oldest) this.samples.shift();
    while (this.elections[0] < oldest) this.elections.shift();
  }
}
