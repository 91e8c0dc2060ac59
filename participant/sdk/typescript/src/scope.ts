import { AsyncLocalStorage } from 'node:async_hooks';
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { type Agent, type Channel, type Request, timeoutMs } from './agent.ts';
import { AgentLostError, chooseError, DeadlineExceededError, describe, UsageError } from './errors.ts';

/** After the deadline, the agent may still wait 15 s for an outcome. */
export const endGraceMs = 20_000;

/** A rollback waits for a running statement. After this long, the agent terminates the connection instead. */
const rollbackWaitMs = 500;

export type Json = null | boolean | number | string | readonly Json[] | { readonly [key: string]: Json };

/** A local transaction on a connection that an integration has taken from the application's pool. */
export interface Branch<Handle = unknown> {
  readonly engine: 'postgres' | 'mysql';
  /** What the application works with. It calls `Scope.checkOpen` before each statement. */
  readonly handle: Handle;
  begin(script: string[]): Promise<void>;
  end(script: string[]): Promise<void>;
  /** Returns the connection to its pool without an open transaction, or destroys it. */
  close(failed: boolean): Promise<void>;
}

export interface EnlistOptions {
  /** The name of the database at the agent, if it has several. */
  database?: string;
}

interface Enlisted {
  branch: Branch;
  end: string[];
}

export interface Opening {
  gtid?: string;
  timeout_ms: number;
}

interface Ending {
  ran_step?: boolean;
  headers?: Record<string, string>;
  output?: string;
}

export const storage = new AsyncLocalStorage<Scope | undefined>();

export function currentScope(): Scope {
  const scope = storage.getStore();
  if (!scope)
    throw new UsageError('there is no transaction here; use `transaction`, `join`, a consumer or a barrier');
  return scope;
}

/** One attempt of a transaction, one incoming call, or one run of a handler. */
export class Scope {
  readonly agent: Agent;
  readonly kind: 'initiator' | 'callee' | 'consumer' | 'step' | 'barrier';
  readonly gtid: string;
  ranStep = false;
  readonly #channel: Channel;
  readonly #deadline: number;
  readonly #controller = new AbortController();
  /** By pool, and then by the name of the database. */
  readonly #handles = new Map<object, Map<string | undefined, Promise<unknown>>>();
  readonly #enlisted: Enlisted[] = [];
  #isOpen = true;

  constructor(agent: Agent, channel: Channel, kind: Scope['kind'], opening: Opening) {
    this.agent = agent;
    this.kind = kind;
    this.gtid = opening.gtid ?? '';
    this.#channel = channel;
    this.#deadline = performance.now() + opening.timeout_ms;
  }

  /** Aborts when the scope can no longer succeed. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  get remainingMs(): number {
    return Math.max(Math.ceil(this.#deadline - performance.now()), 1);
  }

  checkOpen(): void {
    if (!this.#isOpen)
      throw new UsageError(
        'the transaction has ended; await all its promises, or start independent work with `detach`',
      );
  }

  abort(reason: unknown): void {
    this.#isOpen = false;
    this.#controller.abort(reason);
  }

  async request<T>(request: Request): Promise<T> {
    this.checkOpen();
    return this.#channel.request<T>(request, this.remainingMs + timeoutMs);
  }

  async enlist<T>(pool: object, { database }: EnlistOptions, connect: () => Promise<Branch<T>>): Promise<T> {
    this.checkOpen();
    const handles = this.#handles.get(pool) ?? new Map<string | undefined, Promise<unknown>>();
    const handle = handles.get(database) ?? this.#begin(database, connect);
    this.#handles.set(pool, handles.set(database, handle));
    return handle as Promise<T>;
  }

  async #begin(database: string | undefined, connect: () => Promise<Branch>): Promise<unknown> {
    const branch = await connect();
    try {
      const scripts = await this.request<{ engine: string; begin: string[]; end: string[] }>({
        op: 'branch',
        database,
      });
      if (scripts.engine !== branch.engine) {
        throw new UsageError(
          `this integration supports only ${branch.engine}, not the agent's ${scripts.engine}`,
        );
      }
      await branch.begin(scripts.begin);
      this.checkOpen();
      this.#enlisted.push({ branch, end: scripts.end });
      return branch.handle;
    } catch (error) {
      await branch.close(true).catch(() => {});
      throw error;
    }
  }

  async setOutput(output: string): Promise<void> {
    for (const enlisted of this.#enlisted) {
      enlisted.end = (await this.request<{ end: string[] }>({ op: 'output', output })).end;
    }
  }

  /**
   * Runs the application's work, and then each branch's `end` script if `succeeded` accepts its value. Otherwise
   * rolls all back. It does not wait for work that has been aborted, whose handles then reject statements.
   */
  async run<T>(work: () => T | PromiseLike<T>, signal?: AbortSignal, succeeded = () => true): Promise<T> {
    const expire = () =>
      this.abort(new DeadlineExceededError('the deadline expired before the work finished'));
    const timer = setTimeout(expire, this.remainingMs);
    const forward = () => this.abort(signal?.reason);
    signal?.addEventListener('abort', forward);
    const aborted = new Promise<never>((_, reject) => {
      this.signal.addEventListener('abort', () => reject(this.signal.reason));
    });
    aborted.catch(() => {});
    try {
      signal?.throwIfAborted();
      // Some promises, such as Prisma's and Drizzle's, start only when they are awaited.
      const value = await Promise.race([aborted, storage.run(this, async () => await work())]);
      this.#isOpen = false;
      if (succeeded()) await Promise.race([aborted, this.#prepare()]);
      return value;
    } catch (error) {
      this.abort(error);
      throw error;
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener('abort', forward);
      const closing = this.#enlisted.splice(0).map(({ branch }) => branch.close(true));
      if (closing.length)
        await Promise.race([Promise.allSettled(closing), sleep(rollbackWaitMs, 0, { ref: false })]);
    }
  }

  async #prepare(): Promise<void> {
    if ((this.kind === 'consumer' || this.kind === 'barrier') && !this.#enlisted.length) {
      throw new UsageError('a handler must enlist its database, which records it, even if it writes nothing');
    }
    const ending = this.#enlisted.splice(0).map(async ({ branch, end }) => {
      try {
        await branch.end(end);
      } catch (error) {
        await branch.close(true).catch(() => {});
        throw error;
      }
      await branch.close(false);
    });
    // The agent must not roll back before every prepare has ended.
    for (const result of await Promise.allSettled(ending))
      if (result.status === 'rejected') throw result.reason;
  }

  /** Reports the result to the agent, and returns its reply, which may be an error. */
  async end(failure?: { error: unknown }) {
    const waitMs = failure ? 2 * timeoutMs : this.remainingMs + endGraceMs;
    const reply = await this.#channel.exchange<Ending>(
      { op: 'end', error: failure && describe(failure.error) },
      waitMs,
    );
    this.ranStep ||= reply.ran_step ?? false;
    if (this.kind !== 'consumer' && this.kind !== 'step') this.agent.release(this.#channel);
    return reply;
  }

  /** Ends the scope with an error, and returns the one to throw. */
  async fail(error: unknown): Promise<unknown> {
    try {
      return chooseError(await this.end({ error }), error);
    } catch (lost) {
      if (lost instanceof AgentLostError) return error;
      throw lost;
    }
  }
}

/** Encodes a value that is read back much later, when it would be too late to fail. `undefined` becomes `null`. */
export function toJson(value: unknown): string {
  const text = JSON.stringify(value ?? null);
  if (text === undefined || !isDeepStrictEqual(JSON.parse(text), value ?? null)) {
    throw new UsageError(
      'the value would come back changed from JSON; avoid undefined, NaN, Date and classes',
    );
  }
  return text;
}
