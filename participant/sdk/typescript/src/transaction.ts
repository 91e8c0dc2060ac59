/** A global transaction, and the interface for HTTP and RPC clients. */

import { nameOf, UsageError } from './errors.ts';
import { fetchIn } from './fetch.ts';
import { Scope, type ScopeState, stateOf } from './scope.ts';

/** A request to another service that has not been sent yet. */
export interface Call {
  /** The headers to add to the request. */
  readonly headers: Readonly<Record<string, string>>;
  readonly signal: AbortSignal;
}

/** A response whose whole body has arrived. */
export interface CallResponse<Response> {
  /** The client's own object, which `Transaction.call` returns. */
  readonly response: Response;
  readonly status: number;
  /** The value of the header `synod-votes-bin`. */
  readonly votes: string | null | undefined;
}

export type Outcome = 'committed' | 'aborted' | 'in_doubt';

/** Shared by all attempts of a transaction, so that an earlier one cannot report an abort while a retry commits. */
export interface Progress {
  /** The gtid of the latest attempt. */
  gtid: string;
  /** Unset until the commit is requested, and again once an agent has reported that attempt as aborted. */
  outcome?: Outcome;
}

/** A global transaction, as its initiator or a called service sees it. */
export class Transaction extends Scope {
  /** The ids of the finished calls, by their response or error. One signal's reason can fail several. */
  readonly #callIds = new Map<unknown, string[]>();
  readonly #progress: Readonly<Progress>;

  /** @internal */
  constructor(state: ScopeState, progress: Readonly<Progress>) {
    super(state);
    this.#progress = progress;
  }

  /** The global transaction id, which is the same in all services. After a retry, it is the latest attempt's. */
  get gtid(): string {
    return this.#progress.gtid;
  }

  /**
   * The outcome, which is set before the promise of `Synod.transaction` settles. It is `undefined` while the work runs or
   * may be retried, and always in a called service, which does not learn it. From the request to commit until the agent's
   * reply it is `'in_doubt'`. All attempts of a transaction have the same outcome, which is that of the last one.
   */
  get outcome(): Outcome | undefined {
    return this.#progress.outcome;
  }

  /**
   * Promises that this route or initiator touches no data of the transaction's branches that have other keys. Branches
   * share a database only if all of them have keys, and these differ. Otherwise the transaction fails with `OverlapError`.
   * Call this before `enlist`. Keys are compared as strings.
   */
  independentBy(key: string | number | bigint): Promise<void> {
    const state = stateOf(this);
    return state.runNested(() => {
      // The key often comes from a request's body, which the compiler has not checked.
      if (!['string', 'number', 'bigint'].includes(typeof key)) {
        throw new UsageError(`\`independentBy\` takes a string or a number, not this ${nameOf(key)}`);
      }
      return state.setKey(String(key));
    });
  }

  /**
   * Rolls back when the work ends. A route that joins keeps its response, even one with a 2xx status, and votes to abort.
   * For an initiator, `Synod.transaction` throws `AbortedError`.
   */
  setRollbackOnly(): void {
    const state = stateOf(this);
    if (state.hasEnded && !state.signal.aborted) {
      throw new UsageError(
        '`setRollbackOnly` was called after the work had ended; call it before responding',
      );
    }
    state.isRollbackOnly = true;
  }

  /**
   * Calls a route that joins, and reads the whole response. An error, any status but 2xx, or a vote to abort prevents the
   * commit, unless the call is discarded. Redirects are not followed.
   */
  readonly fetch = (input: string | URL | Request, init?: RequestInit): Promise<Response> =>
    fetchIn(this, input, init);

  /** Makes a call with another client. `send` must add the headers, follow no redirect, and read the whole body. */
  async call<Response extends object>(
    method: string,
    url: string,
    send: (call: Call) => Promise<CallResponse<Response>>,
  ): Promise<Response> {
    const state = stateOf(this);
    const { call, headers } = await state.beginCall(method, url);
    state.ranStep = true;
    let received: CallResponse<Response> | undefined;
    try {
      received = await send({ headers, signal: state.signal });
      await state.request({ op: 'result', call, status: received.status, votes: received.votes });
      this.#remember(received.response, call);
      return received.response;
    } catch (error) {
      if (!received)
        await state.request({ op: 'result', call, error: state.errors.describe(error) }).catch(() => {});
      this.#remember(error, call);
      throw error;
    }
  }

  /** Commits without a call, given its response or the error that it threw. None of its work takes effect. */
  async discard(responseOrError: unknown): Promise<void> {
    const ids = this.#callIds.get(responseOrError);
    if (!ids) {
      throw new UsageError(
        `\`discard\` takes the response or the error of one of this transaction's calls, not this ${nameOf(responseOrError)}`,
        { cause: responseOrError },
      );
    }
    await Promise.all(ids.splice(0).map((call) => stateOf(this).request({ op: 'discard', call })));
  }

  /**
   * Waits for a lock, and returns its fencing token. The transaction commits only while it is held. Take it before `enlist`:
   * above `READ COMMITTED`, it fails once a branch may have a snapshot, which would hide the previous holder's writes.
   */
  async lock(name: string): Promise<bigint> {
    const state = stateOf(this);
    return BigInt(await state.track(() => state.lock(name)));
  }

  #remember(result: unknown, call: string): void {
    this.#callIds.set(result, [...(this.#callIds.get(result) ?? []), call]);
  }
}
