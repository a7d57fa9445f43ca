// The etcd3 program of `compat/run languages`. See compat/python/languages.py for its commands.
//
// etcd3 resumes watches and lease renewals by itself, but logs in again only when a unary call fails. If a watcher is
// canceled, its stream accepts no more watchers, so this program moves all watchers of that client to a new client.
const { createInterface } = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const { ConstantBackoff, noop } = require('cockatiel');
const { Etcd3, EtcdLockFailedError } = require('etcd3');

const LEASE_TTL = 30;

// The default circuit breaker deadlocks if its trial call has to log in again, and the default backoff reaches 30 s.
const faultHandling = { host: () => noop, watchBackoff: new ConstantBackoff(500) };

const hosts = process.argv.slice(2);
const connect = (username) => new Etcd3({ hosts, faultHandling, auth: { username, password: 'pw' } });
const log = (id, error) => console.log(id, 'error', String(error).replaceAll('\n', ' '));

async function repeat(id, call) {
  for (;;) {
    try {
      return await call();
    } catch (error) {
      if (!(error instanceof EtcdLockFailedError)) log(id, error);
      await sleep(1000);
    }
  }
}

function reportRenewals(id, lease) {
  lease.on('keepaliveSucceeded', () => console.log(id, 'renewed'));
  lease.on('keepaliveFailed', (error) => log(id, error));
  lease.on('lost', (error) => log(id, error));
}

class Holder {
  constructor(user) {
    this.user = user;
    this.client = this.watchClient = connect(user);
    this.watches = [];
  }

  async put(id, key) {
    await this.client.put(key).value(key);
    console.log(id, 'done');
  }

  async watch(id, key) {
    const watch = { id, key, revision: 1 };
    this.watches.push(watch);
    this.resume(watch);
  }

  resume(watch) {
    const client = this.watchClient;
    const watcher = client.watch().key(watch.key).startRevision(watch.revision).watcher();
    watcher.on('put', (kv) => {
      if (client !== this.watchClient) return;
      watch.revision = Number(kv.mod_revision) + 1;
      console.log(watch.id, kv.version);
    });
    watcher.on('disconnected', (error) => log(watch.id, error));
    watcher.on('error', (error) => {
      log(watch.id, error);
      if (client !== this.watchClient) return;
      this.watchClient = connect(this.user);
      this.watches.forEach((other) => this.resume(other));
    });
  }

  async lease(id, key) {
    await repeat(id, () => {
      const lease = this.client.lease(LEASE_TTL);
      reportRenewals(id, lease);
      return lease.put(key).value(key).exec();
    });
    console.log(id, 'held');
  }

  async lock(id, key) {
    const lock = await repeat(id, () => this.client.lock(key).ttl(LEASE_TTL).acquire());
    reportRenewals(id, lock.lease);
    console.log(id, 'held');
  }
}

const holders = {};
createInterface({ input: process.stdin })
  .on('line', (line) => {
    const [id, user, verb, key] = line.split(' ');
    holders[user] ??= new Holder(user);
    holders[user][verb](id, key).catch((error) => log(id, error));
  })
  .on('close', () => process.exit());
