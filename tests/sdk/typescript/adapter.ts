/**
 * The adapter, which `../README.md` specifies. `INTEGRATION` names a driver, the library on top of it if there is one, a
 * server and a client, as in `pg+typeorm nest-express axios`.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import { setTimeout as sleep } from 'node:timers/promises';
import type { AxiosInstance } from 'axios';
import {
  BarrierError,
  DeadlineExceededError,
  InDoubtError,
  OverlapError,
  outside,
  type Phase,
  RetryableError,
  type Scope,
  Synod,
  type Transaction,
} from 'synod-sdk';
import { inTransaction } from 'synod-sdk/axios';
import { type Handle, libraries, type Name, openUnregistered } from './databases.ts';
import { servers } from './servers.ts';
import { versions } from './versions.ts';

interface Op {
  [name: string]: unknown;
  database?: Name;
  keep?: Name;
}

interface Body {
  ops: Op[];
  sql: string;
  on?: string;
  gtid: string;
  deadline_ms?: number;
  max_attempts?: number;
  cancel_after_ms?: number;
  skip_visibility_wait?: boolean;
  id: string;
  phase: Phase;
  input: number;
  output: number;
}

const { INTEGRATION = '', PEER, LISTEN = '', DATABASE_A = '', DATABASE_B = '' } = process.env;
const [stack = '', server = '', client = ''] = INTEGRATION.split(' ');
const layers = stack.split('+');
const open = libraries[layers.at(-1) ?? ''];
const listen = servers[server];
if (!open || !listen) throw new Error(`unknown integration: ${INTEGRATION}`);
if (process.argv.includes('--versions')) {
  console.log(JSON.stringify({ database: versions(layers), other: versions(['node', server, client]) }));
  process.exit();
}

const axios = client === 'axios' ? (await import('axios')).default.create({ proxy: false }) : undefined;
const databases = { a: await open(DATABASE_A, 'a'), b: await open(DATABASE_B, 'b') };
const unregistered = await openUnregistered(DATABASE_A);
const note = async (event: unknown, body = '') =>
  void (await fetch(`${PEER}/note/${event}`, { method: 'POST', body }));
const synod = new Synod();
/** Replaced to return to the first agent. */
let initiator = synod;
let latestRequest = new AbortController();
let kept: { handle: Handle; inContext: <T>(work: () => T) => T } | undefined;

const payment = synod.step('payment', {
  timeoutMs: 22_000,
  database: 'a',
  async try(input: string, { id }) {
    await note('try', input);
    if (input.startsWith('write:')) await databases.a.root.save(input);
    if (input.startsWith('barrier:')) {
      await initiator.barrier({ id, phase: 'try', input, database: 'a' }, (tx) =>
        work(tx, [{ orm: input, database: 'a' }]),
      );
    }
  },
  confirm: (input) => note('confirm', input),
  cancel: (input) => note('cancel', input),
});
synod.consume('events', (message, tx) => work(tx, message.json() as Op[], message.attempt), {
  timeoutMs: 21_000,
  database: 'a',
});
synod.consume('transactions', (message, txn) => work(txn, message.json() as Op[], message.attempt), {
  timeoutMs: 21_000,
  database: 'a',
  transactional: true,
});
synod.consume('hanging', (message, tx) => work(tx, message.json() as Op[], message.attempt), {
  timeoutMs: 1_000,
  database: 'a',
  concurrency: 1,
});
synod.consumeBatch(
  'batches',
  async (messages, tx) => {
    await databases.a.enlist(tx);
    for (const message of messages) await work(tx, message.json() as Op[], message.attempt);
  },
  { timeoutMs: 21_000, database: 'a' },
);

async function work(scope: Scope, ops: Op[], attempt = 0): Promise<void> {
  for (const op of ops) {
    await perform(scope, op, attempt).catch((error) => (op.ignore ? undefined : Promise.reject(error)));
  }
}

async function perform(scope: Scope, op: Op, attempt: number): Promise<unknown> {
  // The harness gives a handler only the operations that a scope has.
  const txn = scope as Transaction;
  const name = op.database ?? op.keep;
  if ('independent' in op) return txn.independentBy(String(op.independent));
  if ('rollback_only' in op) return txn.setRollbackOnly();
  if (op.hook) return addHook(scope, name ?? 'a', String(op.hook));
  if (op.local) return runLocal(scope, (handle) => handle.execute(String(op.local)), op.end);
  if (op.savepoint) return runLocal(scope, () => work(scope, op.savepoint as Op[], attempt), op.end);
  if (op.on === 'unregistered') return unregistered.query(String(op.sql));
  // Node.js has no thread pool for JavaScript, so a timer stands for one.
  if (op.on === 'detached') return sleep(0).then(() => use(databases.a.root, op));
  if (name && op.on === 'outside') return outside(() => use(databases[name].root, op));
  if (name) return use(op.on === 'pool' ? databases[name].root : await databases[name].enlist(scope), op);
  if (op.spawn) return spawn(scope, op.spawn as Op[]);
  if (op.foreign) return sleep(0).then(() => initiator.transaction((own) => work(own, op.foreign as Op[])));
  if (op.call) return axios ? callWithAxios(axios, txn, op) : callWithFetch(txn, op);
  if (op.step) return payment(txn, String(op.step));
  if (op.lock) return txn.lock(String(op.lock));
  if (op.note) return note(op.note);
  if (op.hang) return note(op.hang, LISTEN).then(() => new Promise(() => {}));
  if (op.probe) return probe();
  if (op.nest) return initiator.transaction((own) => work(own, op.nest as Op[]));
  if (op.sleep) return sleep(Number(op.sleep));
  if (op.fail === 'permanent' || (op.fail && attempt === 1)) throw new Error('the work failed');
}

async function probe(): Promise<void> {
  const response = await fetch(`${PEER}/probe`, { method: 'POST' });
  if (!response.ok)
    throw new Error('the work failed', { cause: new RetryableError('the peer is unavailable') });
}

async function use(handle: Handle, op: Op): Promise<unknown> {
  if (op.keep) kept = { handle, inContext: AsyncLocalStorage.snapshot() };
  if (op.native && handle.native) return handle.native(String(op.native));
  if (op.sql ?? op.native) return handle.execute(String(op.sql ?? op.native));
  if (op.orm) return handle.save(String(op.orm));
  if (!op.publish) return;
  const message = { topic: String(op.topic ?? 'events'), body: op.publish, key: String(op.key) };
  return handle.publish(op.count === undefined ? message : Array(Number(op.count)).fill(message));
}

/** Uses the library's own after-commit hooks, if it has any. */
async function addHook(scope: Scope, name: Name, hook: string): Promise<void> {
  const { afterCommit } = databases[name];
  if (afterCommit) await afterCommit(scope, () => runHook(hook));
  else scope.afterCommit(() => runHook(hook));
}

async function runHook(hook: string): Promise<void> {
  if (hook.startsWith('write:')) await databases.a.root.save(hook);
  await note(hook);
}

function runLocal(
  scope: Scope,
  block: (handle: Handle) => PromiseLike<unknown>,
  end: unknown,
): Promise<void> {
  const rollback = new Error('rolling back');
  const leftOpen = Promise.withResolvers<void>();
  const local = databases.a.local(scope, async (handle) => {
    await block(handle);
    if (end === 'rollback') throw rollback;
    if (end === 'open') await new Promise(() => leftOpen.resolve());
  });
  return Promise.race([
    leftOpen.promise,
    local.catch((error) => (error === rollback ? undefined : Promise.reject(error))),
  ]);
}

function spawn(scope: Scope, ops: Op[]): Promise<void> {
  const begun = Promise.withResolvers<void>();
  const nested = scope.run(async () => {
    await work(scope, ops.slice(0, 1));
    begun.resolve();
    await work(scope, ops.slice(1));
  });
  return Promise.race([begun.promise, nested]);
}

async function callWithAxios(axios: AxiosInstance, txn: Transaction, op: Op): Promise<void> {
  const responding = axios.post(`${op.call}/join`, { ops: op.ops }, inTransaction(txn, axios));
  if (op.discard) return txn.discard(await responding.catch((error) => error));
  await responding.catch((error) => {
    throw error.response?.data ? new Error(JSON.stringify(error.response.data)) : error;
  });
}

async function callWithFetch(txn: Transaction, op: Op): Promise<void> {
  const init = {
    method: 'POST',
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify({ ops: op.ops }),
  };
  const responding = txn.fetch(`${op.call}/join`, init);
  if (op.discard) return txn.discard(await responding.catch((error) => error));
  const response = await responding;
  if (!response.ok) throw new Error(await response.text());
}

/** Each returns the fields that it adds to the response. */
const routes: Record<string, (body: Body) => Promise<object | undefined>> = {
  async '/initiate'({ ops, deadline_ms, max_attempts, cancel_after_ms, skip_visibility_wait }) {
    latestRequest = new AbortController();
    const signal = cancel_after_ms ? AbortSignal.timeout(cancel_after_ms) : latestRequest.signal;
    const options = {
      deadlineMs: deadline_ms,
      maxAttempts: max_attempts,
      skipVisibilityWait: skip_visibility_wait,
      signal,
    };
    let first: Transaction | undefined;
    try {
      const { visible, gtid } = await initiator.transaction((txn) => {
        first ??= txn;
        return work(txn, ops);
      }, options);
      return { outcome: first?.outcome, visible, gtid };
    } catch (error) {
      if (!first || first.outcome === 'aborted') throw error;
      return {
        outcome: first.outcome,
        message: String(error),
        gtid: first.gtid,
        status: Object(error).status,
      };
    }
  },
  async '/interrupt'() {
    latestRequest.abort();
  },
  async '/resolve'({ gtid }) {
    return { outcome: (await synod.resolve(gtid)) ? 'committed' : 'aborted' };
  },
  async '/barrier'({ id, phase, input, ops, output }) {
    return {
      output: await initiator.barrier({ id, phase, input, database: 'a', timeoutMs: 23_000 }, (tx) =>
        work(tx, ops).then(() => output),
      ),
    };
  },
  async '/late'({ sql, on }) {
    await (on ? kept?.inContext(async () => await databases.a.root.execute(sql)) : kept?.handle.execute(sql));
  },
  async '/local'({ sql }) {
    await databases.a.root.execute(sql);
  },
  async '/enclosed'({ sql, ops }) {
    const rollback = new Error('rolling back');
    const enclosing = databases.a.enclose(async (handle) => {
      await handle.execute(sql);
      await initiator.transaction((txn) => work(txn, ops));
      throw rollback;
    });
    await enclosing.catch((error) => (error === rollback ? undefined : Promise.reject(error)));
  },
  async '/unmarked/join'({ ops }) {
    await databases.a.root.execute(String(ops[0]?.sql));
  },
  async '/reset'() {
    initiator = new Synod();
  },
};

async function respond(path: string, body: unknown): Promise<object> {
  try {
    return { outcome: 'committed', ...(await routes[path]?.(body as Body)) };
  } catch (error) {
    const kinds = Object.entries({
      in_doubt: InDoubtError,
      retry: RetryableError,
      deadline: DeadlineExceededError,
      overlap: OverlapError,
    });
    const outcome =
      error instanceof BarrierError ? error.reason : kinds.find(([, kind]) => error instanceof kind)?.[0];
    const { status, reason } = Object(error);
    return { outcome: outcome ?? 'aborted', message: String(error), status, reason };
  }
}

async function callee(txn: Transaction, body: unknown): Promise<number> {
  const { ops } = body as Body;
  await work(txn, ops);
  return Number(ops.find((op) => 'status' in op)?.status ?? 200);
}

await synod.startWorkers();
await listen({ synod: () => initiator, respond, callee }, Number(LISTEN.split(':')[1]));
