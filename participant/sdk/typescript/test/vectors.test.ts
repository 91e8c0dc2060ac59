/** The cases that all languages share. `participant/sdk/vectors/README.md` describes them. */

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { type TestContext, test } from 'node:test';
import { InDoubtError, RetryableError, UsageError } from 'synod-sdk';
import type { Agent, Request } from '../src/agent.ts';
import { type SlotOwner, SlotQueue, type SlotRequest } from '../src/slots.ts';
import { Memory, MemoryChannel } from '../src/test-agent.ts';
import { startProxy } from './support.ts';

type Message = Record<string, unknown>;

const read = (name: string) =>
  JSON.parse(readFileSync(`${import.meta.dirname}/vectors/${name}.json`, 'utf8'));

interface Ending {
  name: string;
  work: string;
  status: number;
  findings: { step?: boolean };
  error: string | null;
  reason?: string;
  response: string;
}

/** Starts a proxy that makes each reply to `end` that of the case. */
async function replyAs(t: TestContext, { error, reason, findings }: Ending) {
  const proxy = await startProxy(t, process.env.TEST_POSTGRES_AGENT as string);
  const status = reason === 'deadline' ? 504 : error === 'retry' ? 503 : 500;
  const failure = { error, reason, status: findings.step ? 500 : status, message: 'from the agent' };
  const replace = (reply: object) => {
    proxy.onReply.set('end', replace);
    Object.assign(reply, failure, { ran_step: findings.step === true });
  };
  if (error) proxy.onReply.set('end', replace);
  return proxy;
}

for (const ending of read('endings').initiators as Ending[]) {
  test(`an initiator ends: ${ending.name}`, async (t) => {
    const errors: Record<string, Error> = {
      failed: new Error('no stock'),
      transient: new RetryableError('a conflict'),
      permanent: new UsageError('a misuse'),
      in_doubt: new InDoubtError('gtid', 'no reply'),
    };
    const { synod, onRequest, ops } = await replyAs(t, ending);
    let sent: Message = {};
    onRequest.set('end', (request) => {
      sent = Object(request).error;
    });
    const work = () => Promise.reject(errors[ending.work]);
    const thrown = await synod.transaction(work, { maxAttempts: 2 }).catch((error) => error);
    assert.deepEqual(
      [sent.retryable, sent.misuse, sent.in_doubt],
      ['transient', 'permanent', 'in_doubt'].map((kind) => kind === ending.work),
    );
    assert.equal(ops.filter((op) => op === 'begin').length, ending.error === 'retry' ? 2 : 1);
    assert.equal(thrown.message === 'from the agent', ending.error === 'retry' || 'reason' in ending);
  });
}

for (const ending of read('endings').routes as Ending[]) {
  test(`a route ends: ${ending.name}`, async (t) => {
    t.mock.method(console, 'error', () => {});
    const { synod } = await replyAs(t, ending);
    const { action } = await synod.serve({ method: 'POST', mode: 'optional', headers: {} }, async (txn) => {
      if (ending.status === 200 && ending.work !== 'succeeded') txn.setRollbackOnly();
      return ending.status;
    });
    assert.equal(action, ending.response === 'own' ? 'respond' : 'reject');
  });
}

const gtidAt = (ms: number) => `00000000-${ms.toString(16).padStart(4, '0')}-7000-8000-000000000000`;

for (const { name, max_connections: maxConnections, steps } of read('queue')) {
  test(`a pool's queue: ${name}`, () => {
    let nowMs = 0;
    const queue = new SlotQueue({ maxConnections }, () => nowMs);
    const requests = new Map<number, SlotRequest>();
    const released = new Set<number>();
    for (const step of steps) {
      const { kind = 'initiator', count = 1, limit_ms = 4_000, every_ms = 0, rejected = 0 } = step;
      nowMs = step.at_ms ?? nowMs;
      let rejectedCount = 0;
      for (let offset = 0; offset < count; offset++, nowMs += every_ms) {
        const number = (step.request ?? step.release) + offset;
        if (step.reserve) {
          queue.reserveForCallees();
        } else if (step.request) {
          const gtid = kind === 'handler' ? '' : gtidAt(number);
          const owner: SlotOwner = {
            kind,
            gtid,
            beganAtMs: number,
            parent: requests.get(step.parent)?.owner,
          };
          const request = queue.enqueue(owner, limit_ms);
          if (request) requests.set(number, request);
          else rejectedCount++;
        } else {
          const request = requests.get(number);
          if (request) queue.withdraw(request);
          released.add(number);
        }
      }
      const holders = [...requests.keys()].filter(
        (key) => requests.get(key)?.isGranted && !released.has(key),
      );
      holders.sort((one, other) => one - other);
      assert.deepEqual([rejectedCount, holders], [rejected, step.holders ?? holders], JSON.stringify(step));
      if (step.reported) {
        const reported = queue.youngestHolders();
        assert.deepEqual([reported[0], reported.at(-1)], step.reported.map(gtidAt));
      }
    }
  });
}

type Exchange = { send: Message; receive: Message; callee?: boolean };

for (const [name, exchanges] of Object.entries<Exchange[]>(read('sessions').scopes)) {
  test(`the test mode replies as the agent does: ${name}`, async () => {
    const memory = new Memory();
    const [own, callees] = [new MemoryChannel(memory, {} as Agent), new MemoryChannel(memory, {} as Agent)];
    const latest: Message = {};
    for (const { send, receive, callee } of exchanges) {
      const text = JSON.stringify(send).replace('"join"', '"begin"');
      const request = JSON.parse(text, (_, value) => (value[0] === '$' ? latest[value.slice(1)] : value));
      const reply = await (callee ? callees : own).exchange<Message>(request as Request);
      for (const [field, value] of Object.entries(receive)) {
        const isAny = value === '*' && field in reply;
        assert.ok(isAny || (reply[field] ?? null) === value, `${text} got ${JSON.stringify(reply)}`);
      }
      Object.assign(latest, reply);
    }
  });
}
