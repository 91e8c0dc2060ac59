/** The test mode's local transactions and messages. Only the test mode imports this. */

import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Agent } from './agent.ts';
import { ambient, withoutScope } from './ambient.ts';
import { type Branch, type BranchConnection, RegisteredPool } from './database.ts';
import { UsageError } from './errors.ts';
import { originalMethod } from './patching.ts';
import type { ScopeState } from './scope.ts';
import type { StandIn } from './stand-in.ts';
import { type Completion, Memory, MemoryChannel } from './test-agent.ts';
import type { Message } from './workers.ts';

/** A rollback waits for a running statement. After this long, the connection is closed instead. */
const rollbackWaitMs = 500;

const publishMarker = /^SELECT 1 \/\* synod messages ([\w,-]+) \*\//;
const comment = /\/\*.*?\*\/|--[^\n]*/gs;
const transactionControl =
  /^\s*(?:(?<begin>begin|start\s+transaction)|(?<commit>commit|end)|savepoint\s+(?<savepoint>\S+?)|rollback\s+to\s+(?:savepoint\s+)?(?<target>\S+?)|(?<rollback>rollback))(?:[\s;]|$)/i;

/** For each connection with an open transaction, its savepoints and what undoes its messages, oldest first. */
const undoLogs = new WeakMap<object, (string | (() => void))[]>();

/** The savepoint that stands for a branch, on a connection that several scopes can use. */
interface BranchSavepoint {
  readonly scope: ScopeState;
  /** The open savepoints of its connection. */
  readonly open: BranchSavepoint[];
  /** Whether its scope has run a statement inside another scope's savepoint, or the reverse. */
  isInterleaved: boolean;
}

/** For each connection that several scopes can use, the open savepoints, oldest first. */
const sharedConnections = new WeakMap<object, BranchSavepoint[]>();
const branchSavepoints = new WeakMap<Branch, BranchSavepoint>();

/** The part of TypeORM's `QueryRunner` that the test mode uses. */
interface QueryRunner {
  readonly isTransactionActive: boolean;
  connect(): Promise<object>;
  startTransaction(isolationLevel?: string): Promise<void>;
  commitTransaction(): Promise<void>;
  rollbackTransaction(): Promise<void>;
}

/** For each query runner of a test, the number of open transactions that were nested in it after `redirect`. */
const nestedCounts = new WeakMap<object, number>();

let savepointCount = 0;

export class TestStandIn implements StandIn {
  readonly memory = new Memory();
  readonly messages = new Map<string, Message>();
  /** The connection of the test's transaction, for each pool that has one. */
  readonly #redirects: Map<RegisteredPool, object>;
  readonly #mockPools = new WeakMap<object, RegisteredPool>();
  readonly #undoActions = new WeakMap<Branch, (() => void)[]>();

  constructor(outer: TestStandIn | undefined) {
    this.#redirects = new Map(outer ? outer.#redirects : []);
  }

  redirect(pool: RegisteredPool, connection: object): void {
    this.#redirects.set(pool, connection);
    if (isQueryRunner(connection)) countNestedTransactions(connection);
  }

  connect(agent: Agent): MemoryChannel {
    return new MemoryChannel(this.memory, agent);
  }

  async checkOut(scope: ScopeState, pool: RegisteredPool, branch: Branch): Promise<BranchConnection<object>> {
    const { driver } = pool;
    // A query runner of TypeORM stands for its connection.
    const passed = this.#redirects.get(pool);
    const testConnection = passed && isQueryRunner(passed) ? await passed.connect() : passed;
    const connection = await (testConnection && driver.connectInTest
      ? driver.connectInTest(branch, testConnection)
      : driver.connect(branch));
    // SQLite has one connection, on which an outermost savepoint begins a transaction.
    const shared = testConnection ?? (driver.engine === 'sqlite' ? pool : undefined);
    const end = await (shared ? beginSavepoint(connection, shared, scope, branch) : begin(connection)).catch(
      (error) => {
        connection.destroy();
        throw error;
      },
    );
    const undoActions: (() => void)[] = [];
    this.#undoActions.set(branch, undoActions);
    const complete = once(async (commits) => {
      let hasCommitted = false;
      try {
        await withoutScope(() => end(commits));
        hasCommitted = commits;
        // The test's own rollback undoes them too. Sequelize and mysql2 wrap the connection whose statements are reported.
        if (shared) undoLogs.get(Object(shared).connection)?.push(...undoActions);
      } finally {
        if (!hasCommitted) for (const undo of undoActions) undo();
      }
    });
    (scope.channel as MemoryChannel).completions.push(complete);
    // The request `end` reports an error of the rollback.
    const rollBack = () => complete(false).catch(() => {});
    return {
      ...connection,
      close: async (hasFailed) => (hasFailed || scope.signal.aborted ? rollBack() : undefined),
      destroy: rollBack,
    };
  }

  record(fields: Pick<Message, 'topic' | 'key' | 'body' | 'headers'>[], branch: Branch | undefined): string {
    const messages = fields.map(createMessage);
    for (const message of messages) this.messages.set(message.id, message);
    const ids = messages.map(({ id }) => id);
    const undo = () => this.#forget(ids);
    if (branch) {
      // The hook covers savepoints, but does not run for a transaction that is in doubt.
      branch.afterRollback(undo);
      this.#undoActions.get(branch)?.push(undo);
    }
    const context = ambient.getStore();
    if (!branch && context?.kind === 'scope') {
      // The handle is a mock, which reports no rollback.
      (context.scope.channel as MemoryChannel).completions.push(async (commits) => {
        if (!commits) undo();
      });
    }
    return `SELECT 1 /* synod messages ${ids.join(',')} */`;
  }

  onStatement(connection: object, sql: string): void {
    const log = undoLogs.get(connection);
    const ids = publishMarker.exec(sql)?.[1]?.split(',');
    if (ids) log?.push(() => this.#forget(ids));
    const command = sql.replace(comment, ' ');
    const { begin, commit, savepoint, target, rollback } = transactionControl.exec(command)?.groups ?? {};
    if (begin) undoLogs.set(connection, []);
    if (savepoint) undoLogs.set(connection, [...(log ?? []), savepoint]);
    if (target || rollback) {
      const undone = log?.splice(target ? log.lastIndexOf(target) + 1 : 0) ?? [];
      for (const entry of undone) if (typeof entry === 'function') entry();
    }
    if (commit || rollback) undoLogs.delete(connection);
  }

  /** A statement belongs to the connection's latest savepoint, so the rollback of a later scope would undo it. */
  onBranchActivity(branch: Branch): void {
    const own = branchSavepoints.get(branch);
    if (!own?.open.includes(own)) return;
    for (const later of own.open.slice(own.open.indexOf(own) + 1)) {
      if (later.scope === own.scope) continue;
      own.isInterleaved = true;
      later.isInterleaved = true;
    }
  }

  isRedirected(transaction: object): boolean {
    // Sequelize, mysql2 and TypeORM wrap the driver's connection.
    const isPassed = (passed: object) =>
      [passed, Object(passed).connection, Object(passed).databaseConnection].includes(transaction);
    return [...this.#redirects.values()].some((passed) => isPassed(passed) && !nestedCounts.get(passed));
  }

  poolForMock(target: unknown): RegisteredPool | undefined {
    if (!looksLikeMock(target)) return undefined;
    const pool = this.#mockPools.get(target) ?? createMockPool(target);
    this.#mockPools.set(target, pool);
    return pool;
  }

  #forget(ids: string[]): void {
    for (const id of ids) this.messages.delete(id);
  }
}

export function createMessage(fields: Pick<Message, 'topic' | 'key' | 'body' | 'headers'>): Message {
  const json = () => JSON.parse(fields.body.toString());
  return { ...fields, source: 'test', id: randomUUID(), time: new Date(), attempt: 1, json };
}

function isQueryRunner(connection: object): connection is QueryRunner {
  return 'isTransactionActive' in connection;
}

/** TypeORM nests a transaction on the same runner, and does not expose the depth. */
function countNestedTransactions(runner: QueryRunner): void {
  const isCounting = nestedCounts.has(runner);
  nestedCounts.set(runner, 0);
  if (isCounting) return;
  const add = (change: number) =>
    nestedCounts.set(runner, Math.max(0, (nestedCounts.get(runner) ?? 0) + change));
  const start = originalMethod(runner, 'startTransaction');
  runner.startTransaction = async (isolationLevel) => {
    const isNested = runner.isTransactionActive;
    await start(isolationLevel);
    if (isNested) add(1);
  };
  for (const name of ['commitTransaction', 'rollbackTransaction'] as const) {
    const end = originalMethod(runner, name);
    runner[name] = async () => {
      await end();
      add(-1);
    };
  }
}

async function begin(connection: BranchConnection<object>): Promise<Completion> {
  await connection.run('BEGIN');
  return async (commits) => {
    if (commits) {
      await connection.run('COMMIT').catch((error) => {
        connection.destroy();
        throw error;
      });
      return connection.close(false);
    }
    const rollingBack = connection.run('ROLLBACK').then(
      () => true,
      () => false,
    );
    const hasRolledBack = await Promise.race([rollingBack, sleep(rollbackWaitMs, false, { ref: false })]);
    return hasRolledBack ? connection.close(false) : connection.destroy();
  };
}

async function beginSavepoint(
  connection: BranchConnection<object>,
  shared: object,
  scope: ScopeState,
  branch: Branch,
): Promise<Completion> {
  const name = `synod_test_${++savepointCount}`;
  const open = sharedConnections.get(shared) ?? [];
  sharedConnections.set(shared, open);
  const savepoint: BranchSavepoint = { scope, open, isInterleaved: false };
  branchSavepoints.set(branch, savepoint);
  // Another scope's statement can follow SAVEPOINT before the response arrives.
  open.push(savepoint);
  await connection.run(`SAVEPOINT ${name}`).catch((error) => {
    if (open.includes(savepoint)) open.splice(open.indexOf(savepoint), 1);
    throw error;
  });
  return async (commits) => {
    const [own, ...later] = open.includes(savepoint) ? open.splice(open.indexOf(savepoint)) : [];
    const isNested = own !== undefined && later.length === 0 && !own.isInterleaved;
    const release = () => connection.run(`RELEASE SAVEPOINT ${name}`);
    const rollBack = () => connection.run(`ROLLBACK TO SAVEPOINT ${name}`).then(release);
    try {
      // On SQLite, releasing the outermost savepoint commits. If that fails, the transaction stays open.
      if (commits && isNested) await release().catch((error) => rollBack().then(() => Promise.reject(error)));
      else if (own) await rollBack();
    } finally {
      await connection.close(false);
    }
    if (!isNested) {
      throw new UsageError(
        "two scopes overlapped on one connection, of SQLite or of the test's transaction; run them one after the other",
      );
    }
  };
}

function once(completion: Completion): Completion {
  let result: Promise<void> | undefined;
  return (commits) => {
    result ??= completion(commits);
    return result;
  };
}

/**
 * Mocks come in every shape, and a test may spy on a real object. So this looks for the data that only the real objects of
 * the supported libraries have. A generated mock has functions there.
 */
function looksLikeMock(target: unknown): target is object {
  if (Object(target) !== target) return false;
  const object = Object(target);
  const manager = object.manager ?? object;
  const signs = [
    typeof (object.totalCount ?? object.processID) === 'number', // pg
    typeof (object.pool?.config?.connectionLimit ?? object.threadId) === 'number', // mysql2
    typeof object._clientVersion === 'string', // Prisma
    typeof object.isTransaction === 'boolean', // Kysely
    typeof (manager.dataSource ?? manager.connection)?.driver?.options?.type === 'string', // TypeORM
    typeof (object.sequelize ?? object).constructor?.version === 'string', // Sequelize
  ];
  return !signs.includes(true);
}

function createMockPool(handle: object): RegisteredPool {
  const skip = async () => undefined;
  const connection = {
    handle,
    allowsMultiStatements: true,
    run: skip,
    execute: skip,
    close: skip,
    destroy() {},
  };
  const driver = {
    engine: 'postgres',
    maxConnections: Infinity,
    install() {},
    connect: async () => connection,
  } as const;
  // A scope has one branch per name.
  return new RegisteredPool(driver, `mock ${randomUUID()}`);
}
