// Exercises the etcd3 npm package for `compat/run clients`. Each step prints its result, which must be the same for
// etcd and for Raftwright. The cluster must be new.
const { once } = require('node:events');
const { Etcd3 } = require('etcd3');

const hosts = ['127.0.0.1:2379', '127.0.0.1:2381', '127.0.0.1:2383'];
const client = new Etcd3({ hosts });

const errorOf = (promise) => promise.then(() => 'no error', (error) => error.constructor.name);

const steps = {
  async 'put and get'() {
    await client.put('a/1').value('one');
    await client.put('a/2').value(JSON.stringify({ two: 2 }));
    const previous = await client.put('a/1').value('uno').getPrevious();
    return [String(previous.value), await client.get('a/2').json(), await client.get('none').string()];
  },
  async ranges() {
    const all = () => client.getAll().prefix('a/');
    return [await all().strings(), await all().count(), await all().sort('Key', 'Descend').limit(1).keys()];
  },
  async 'if and then'() {
    const swap = () => client.if('a/1', 'Value', '==', 'uno').then(client.put('a/1').value('eins')).commit();
    return [(await swap()).succeeded, (await swap()).succeeded];
  },
  async 'namespace and delete'() {
    const space = client.namespace('a/');
    return [await space.getAll().keys(), (await space.delete().all()).deleted];
  },
  async watch() {
    const watcher = await client.watch().prefix('w/').withPreviousKV().create();
    const [put, deletion] = [once(watcher, 'put'), once(watcher, 'delete')];
    await client.put('w/1').value('one');
    await client.delete().key('w/1');
    const [[created], [deleted, previous]] = [await put, await deletion];
    await watcher.cancel();
    return [created.value, deleted.key, previous.value].map(String);
  },
  async lease() {
    const lease = client.lease(30);
    await lease.put('leased').value('1');
    const { TTL } = await lease.keepaliveOnce();
    const before = await client.get('leased').string();
    await lease.revoke();
    return [TTL, before, await client.get('leased').string()];
  },
  async 'lost lease'() {
    const lease = client.lease(6);
    const lost = once(lease, 'lost');
    await client.leaseClient.leaseRevoke({ ID: await lease.grant() });
    return (await lost)[0].constructor.name;
  },
  async lock() {
    const second = await client.lock('work').do(() => errorOf(client.lock('work').acquire()));
    return [second, await client.lock('work').do(() => 'free again')];
  },
  async election() {
    const election = client.election('vote');
    const first = election.campaign('one');
    await once(first, 'elected');
    const second = client.election('vote').campaign('two');
    const elected = once(second, 'elected');
    const observer = await election.observe();
    const [before, change] = [observer.leader(), once(observer, 'change')];
    await first.resign();
    await elected;
    return [before, await change];
  },
  async 'software transactional memory'() {
    await client.put('counter').value(0);
    const add = async (memory) => memory.put('counter').value((await memory.get('counter').number()) + 1);
    await Promise.all([1, 2, 3, 4].map(() => client.stm({ retries: 10 }).transact(add)));
    return client.get('counter').number();
  },
  async 'status and members'() {
    const { leader } = await client.maintenance.status();
    const { members } = await client.cluster.memberList({});
    return [members.some(({ ID }) => ID === leader), members.flatMap(({ clientURLs }) => clientURLs).sort()];
  },
  async 'users and roles'() {
    await (await client.user('root').create('secret')).addRole('root');
    const role = await client.role('web').create();
    await role.grant({ permission: 'Readwrite', range: client.range({ prefix: 'web/' }) });
    await (await client.user('alice').create('password')).addRole(role);
    await client.auth.authEnable();
    const login = (password) => new Etcd3({ hosts: hosts[0], auth: { username: 'alice', password } });
    const write = (password, key) => errorOf(login(password).put(key).value('1').exec());
    return [await write('password', 'web/a'), await write('password', 'other'), await write('wrong', 'web/a')];
  },
};

async function main() {
  for (const [name, step] of Object.entries(steps)) {
    const timeLimit = new Promise((_, reject) => setTimeout(reject, 60_000, 'no result within a minute'));
    try {
      console.log(`passed ${name}: ${JSON.stringify(await Promise.race([step(), timeLimit]))}`);
    } catch (error) {
      console.log(`failed ${name}: ${error}`);
    }
  }
  process.exit();
}

main();
