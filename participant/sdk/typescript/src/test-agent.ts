/** Answers the requests of the agent protocol from memory. Only the test mode imports this. */

import { randomUUID } from 'node:crypto';
import { type Agent, Channel, type Request } from './agent.ts';
import type { Phase } from './client.ts';
import { ErrorReporter, type ReportedError } from './error-reports.ts';
import { AgentLostError, type Failure } from './errors.ts';
import { votesHeader } from './fetch.ts';
import type { Undone } from './savepoints.ts';
import type { Opening } from './scope.ts';

// These are the defaults and limits of the real agent.
const defaultDeadlineMs = 30_000;
const defaultHandlerTimeoutMs = 20_000;
const lockTimeoutMs = 5_000;
const maxAttemptsAfterStep = 3;
/** A serialization failure, a deadlock and a lock timeout in PostgreSQL, and the last two in MySQL. */
const conflictCodes = ['40001', '40P01', '55P03', '1213', '1205'];

/** On PostgreSQL, this fails if the work has ignored an error, after which COMMIT would only roll back. */
const endScript = ['SELECT 1'];

/** With this, a route in the same process keeps its caller from committing, even if it responds with 2xx. */
const abortVote = 'abort';

/** The fields of all requests that matter here. Each request has those that the protocol gives it. */
interface Fields {
  op: string;
  id: string;
  gtid: string;
  call: string;
  target: string;
  step: string;
  phase: Phase;
  input: string;
  attempts: number;
  max_attempts: number;
  ran_step: boolean;
  database?: string;
  deadline_ms?: number;
  timeout_ms?: number;
  mode?: string;
  status?: number;
  votes?: string;
  name: string;
  output?: string;
  error?: ReportedError;
  undone?: Undone;
}

export interface TriedStep {
  readonly agent: Agent;
  readonly name: string;
  readonly id: string;
  readonly input: string;
  output?: string;
}

interface BarrierRecord {
  readonly phase: Phase;
  readonly input: string;
  readonly output: string;
}

/** Commits a local transaction, or rolls it back. Only the first call has an effect. */
export type Completion = (commits: boolean) => Promise<void>;

/** The state that the channels of one test mode share. */
export class Memory {
  readonly dueSteps = new Map<TriedStep, 'confirm' | 'cancel'>();
  readonly barriers = new Map<string, BarrierRecord>();
  readonly committed = new Set<string>();
  /** The transactions whose next `resolve` fails, so that the application sees them in doubt. */
  readonly unresolvable = new Set<string>();
  /** What the test has ordered for the coming commits. */
  readonly faults: { error: 'retry' | 'in_doubt'; commits: boolean }[] = [];
  /** The calls of open scopes that have no response yet. */
  readonly runningCalls = new Set<string>();
  fencingToken = 0n;
}

/** Serves one scope, or one request outside any. It is never reused. */
export class MemoryChannel extends Channel {
  readonly isOpen = false;
  readonly completions: Completion[] = [];
  readonly #memory: Memory;
  readonly #agent: Agent;
  readonly #closed = Promise.withResolvers<void>();
  /** For each call and try, why it prevents the commit. */
  readonly #failures = new Map<string, Failure>();
  readonly #callTargets = new Map<string, string>();
  readonly #steps = new Map<string, TriedStep>();
  readonly #fencingTokens = new Map<string, bigint>();
  #opening: Fields | undefined;
  #gtid: string | undefined;
  #isCallee = false;
  /** A failed call has no votes, which would show whether its callee has run a step. */
  #mayHaveRunStep = false;
  #barrierOutput = 'null';

  constructor(memory: Memory, agent: Agent) {
    super();
    this.#memory = memory;
    this.#agent = agent;
  }

  async exchange<T>(request: Request): Promise<T & Partial<Failure>> {
    return (await this.#serve(request as unknown as Fields)) as T & Partial<Failure>;
  }

  close(): void {
    this.#closed.resolve();
  }

  stopPolling(): void {
    this.close();
  }

  /** Returns the reply that opens a consumer's, a step's or a barrier's scope. */
  static openHandler(timeoutMs: number | undefined): Opening {
    return { timeout_ms: timeoutMs ?? defaultHandlerTimeoutMs, lock_timeout_ms: lockTimeoutMs };
  }

  /** Returns the reply that opens a transactional consumer's scope. */
  openTransactionalJob(timeoutMs: number | undefined): Opening {
    return this.#onBegin({ op: 'begin', deadline_ms: timeoutMs ?? defaultHandlerTimeoutMs } as Fields);
  }

  get #isReadOnly(): boolean {
    return this.#opening?.mode === 'read_only';
  }

  #serve(request: Fields): object | Promise<object> {
    switch (request.op) {
      case 'begin':
        return this.#onBegin(request);
      case 'join':
        return failure(
          "the request carries a real transaction, but this process is in Synod's test mode and cannot vote",
          400,
        );
      case 'branch':
        return { database: request.database ?? 'default', engine: 'local', begin: [], end: endScript };
      case 'pool_wait':
        return { delay_ms: lockTimeoutMs };
      case 'call':
        return this.#onCall(request);
      case 'result':
        return this.#onResult(request);
      case 'discard':
        this.#failures.delete(request.call);
        return {};
      case 'try':
        return this.#onTry(request);
      case 'tried':
        return this.#onTried(request);
      case 'lock':
        return this.#onLock(request);
      case 'barrier':
        return this.#onBarrier(request);
      case 'output':
        this.#barrierOutput = request.output ?? 'null';
        return { end: endScript };
      case 'end':
        return this.#onEnd(request);
      case 'resolve':
        return this.#onResolve(request);
      case 'retry':
        return request.attempts < attemptLimit(request) ? { delay_ms: 0 } : {};
      case 'next':
        // A worker gets no jobs, and sets no timer that a test's fake timers could stop.
        return this.#closed.promise.then(() => Promise.reject(new AgentLostError('the worker has stopped')));
      default:
        return {};
    }
  }

  #onBegin(request: Fields): Opening {
    this.#opening = request;
    this.#gtid = randomUUID();
    // A call carries no header here, so a route that begins during a call is taken for its callee.
    const isCalled = request.mode !== undefined && this.#memory.runningCalls.size > 0;
    this.#isCallee = request.mode === 'required' || isCalled;
    const timeoutMs = Math.min(request.deadline_ms ?? defaultDeadlineMs, request.timeout_ms ?? Infinity);
    return { gtid: this.#gtid, timeout_ms: timeoutMs, lock_timeout_ms: lockTimeoutMs };
  }

  #onCall({ target }: Fields): object {
    const call = randomUUID();
    this.#callTargets.set(call, target);
    this.#memory.runningCalls.add(call);
    this.#failures.set(call, failure(`the call ${target} has not finished`, 409));
    return { call, headers: {} };
  }

  #onResult({ call, status = 0, votes, error }: Fields): object {
    this.#memory.runningCalls.delete(call);
    this.#failures.delete(call);
    if (status >= 200 && status < 300 && votes !== abortVote) return {};
    const cause = error ?? {
      message: votes === abortVote ? 'its route voted to abort' : `status ${status}`,
      retryable: status === 502 || status === 503,
    };
    this.#mayHaveRunStep ||= !error?.unsent;
    this.#failures.set(call, failureFor(cause, `the call ${this.#callTargets.get(call)} failed`, 409));
    return {};
  }

  #onTry({ step: name, input }: Fields): object {
    const id = randomUUID();
    if (!this.#gtid || this.#isReadOnly) {
      const rejection = failure('only a transaction that may write can run a step');
      this.#failures.set(id, rejection);
      return rejection;
    }
    this.#steps.set(id, { agent: this.#agent, name, id, input });
    this.#mayHaveRunStep = true;
    this.#failures.set(id, failure(`the try of ${name} has not finished`, 409));
    return { id, key: `${id}-try` };
  }

  #onTried({ id, output, error }: Fields): object {
    const step = this.#steps.get(id) as TriedStep;
    step.output = output;
    this.#failures.delete(id);
    if (error) this.#failures.set(id, failureFor(error, `the try of ${step.name} failed`, 409));
    return {};
  }

  #onLock({ name }: Fields): object {
    if (this.#isCallee || this.#isReadOnly) {
      return failure('only the initiator of a transaction that may write can take a lock');
    }
    if (!this.#fencingTokens.has(name)) this.#fencingTokens.set(name, ++this.#memory.fencingToken);
    return { token: String(this.#fencingTokens.get(name)) };
  }

  #onBarrier(request: Fields): object {
    const { id, phase, input } = request;
    const record = this.#memory.barriers.get(id);
    if (!record && phase === 'cancel') {
      this.#memory.barriers.set(id, { phase, input, output: 'null' });
      return { output: 'null' };
    }
    const reason = barrierRejection(record, phase, input);
    if (reason) return { ...failure(`the barrier rejected the ${phase}: ${reason}`, 409), reason };
    if (record && phase === 'try') return { output: record.output };
    if (record?.phase === phase) return { output: 'null' };
    this.#opening = request;
    return MemoryChannel.openHandler(request.timeout_ms);
  }

  #onResolve({ gtid }: Fields): object {
    if (this.#memory.unresolvable.delete(gtid)) return failure('the test has withheld the outcome');
    return { outcome: this.#memory.committed.has(gtid) ? 'committed' : 'aborted' };
  }

  async #onEnd({ error, undone }: Fields): Promise<object> {
    // Only a real agent knows whether a call has written.
    if (!error && undone && undone.steps.length + undone.databases.length > 0) {
      const message =
        'a savepoint was rolled back, but its step or its write to another database would commit; ' +
        'move that out of the savepoint, or let the error abort the transaction';
      this.#failures.set('savepoint', failure(message));
    }
    for (const call of this.#callTargets.keys()) this.#memory.runningCalls.delete(call);
    const [failedPart] = this.#failures.values();
    let reply = error ? judge(error, failedPart) : failedPart;
    let commits = !reply;
    // A real agent would commit a transaction only for such a scope.
    const takesFault = this.#gtid !== undefined && !this.#isCallee && !this.#isReadOnly;
    const fault = commits && takesFault ? this.#memory.faults.shift() : undefined;
    if (fault) {
      commits = fault.commits;
      reply = { error: fault.error, status: 503, message: 'the test has made this commit fail' };
      if (fault.error === 'in_doubt') this.#memory.unresolvable.add(this.#gtid as string);
    }
    for (const complete of this.completions.toReversed()) {
      await complete(commits && !this.#isReadOnly).catch((cause: unknown) => {
        commits = false;
        reply = failureFor(new ErrorReporter().describe(cause), 'the local transaction could not end');
      });
    }
    this.#apply(commits);
    if (this.#mayHaveRunStep && reply?.status === 503) reply = { ...reply, status: 500 };
    const headers = error && this.#opening?.mode ? { [votesHeader]: abortVote } : undefined;
    return {
      ...(reply ?? { visible: true, output: this.#barrierOutput }),
      headers,
      ran_step: this.#mayHaveRunStep,
    };
  }

  #apply(hasCommitted: boolean): void {
    const { barriers, committed, dueSteps } = this.#memory;
    const steps = [...this.#steps.values()];
    if (!hasCommitted) {
      for (const step of steps.reverse()) dueSteps.set(step, 'cancel');
      return;
    }
    for (const step of steps) if (step.output !== undefined) dueSteps.set(step, 'confirm');
    if (this.#gtid) committed.add(this.#gtid);
    if (this.#opening?.op !== 'barrier') return;
    const { id, phase, input } = this.#opening;
    barriers.set(id, { input, output: this.#barrierOutput, ...barriers.get(id), phase });
  }
}

function attemptLimit({ max_attempts, ran_step }: Fields): number {
  return ran_step ? Math.min(max_attempts, maxAttemptsAfterStep) : max_attempts;
}

function failure(message: string, status = 500): Failure {
  return { error: 'failed', message, status };
}

function failureFor(
  { message, code = '', retryable }: ReportedError,
  context: string,
  status = 500,
): Failure {
  const result = failure(`${context}: ${message}`, status);
  return retryable || conflictCodes.includes(code) ? { ...result, error: 'retry', status: 503 } : result;
}

/** Returns the reply to an `end` with an error. */
function judge(error: ReportedError, failedPart: Failure | undefined): Failure {
  if (error.misuse || error.permanent || error.in_doubt) return failure(`the work failed: ${error.message}`);
  if (failedPart?.error === 'retry') return failedPart;
  return { ...failureFor(error, 'the work failed'), ...(error.overloaded && { reason: 'overload' }) };
}

function barrierRejection(
  record: BarrierRecord | undefined,
  phase: Phase,
  input: string,
): string | undefined {
  if (!record) return phase === 'confirm' ? 'not_tried' : undefined;
  if (record.phase === 'cancel' && phase !== 'cancel') return 'cancelled';
  if (record.phase === 'confirm' && phase === 'cancel') return 'confirmed';
  return phase === 'try' && record.input !== input ? 'mismatch' : undefined;
}
