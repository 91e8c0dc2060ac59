/** The integration for node-postgres, and so for Drizzle: `drizzle(await enlist(pool))`. */

import type { Pool, PoolClient } from 'pg';
import { UsageError } from './errors.ts';
import { type PublishOptions, publishStatement } from './publish.ts';
import { type Branch, currentScope, type EnlistOptions, type Scope } from './scope.ts';

/**
 * Returns the current scope's client from this pool. It offers `query`, with promises, until the scope ends. Use
 * savepoints instead of `BEGIN`, and so instead of Drizzle's `transaction`.
 */
export async function enlist(pool: Pool, options: EnlistOptions = {}): Promise<PoolClient> {
  const scope = currentScope();
  if (!('totalCount' in pool)) {
    throw new UsageError(
      '`enlist` needs a Pool: a branch cannot be prepared inside an outer (test) transaction',
    );
  }
  return scope.enlist(pool, options, async () => open(scope, await pool.connect()));
}

/** Publishes a message if the client's transaction commits. A body other than bytes or a string is sent as JSON. */
export async function publish(
  client: Pick<PoolClient, 'query'>,
  topic: string,
  body: unknown,
  options: PublishOptions = {},
): Promise<void> {
  const { sql, values } = publishStatement('postgres', topic, body, options);
  await client.query(sql, values);
}

/** Drizzle tells a client from its options by the name of the constructor. */
class EnlistedClient {
  release(): never {
    throw new UsageError('the scope releases this client');
  }
}

function open(scope: Scope, client: PoolClient): Branch<PoolClient> {
  // Without a listener, a lost connection would be an uncaught exception.
  const ignore = () => {};
  client.on('error', ignore);
  let previous: Promise<unknown> = Promise.resolve();

  /** Outside the transaction a statement would commit on its own, so each waits for the state after the last. */
  const inTurn = <T>(statement: () => Promise<T>): Promise<T> => {
    const result = previous.then(() => {
      scope.signal.throwIfAborted();
      if (client.getTransactionStatus() !== 'I') return statement();
      throw new UsageError('the work ended its local transaction with COMMIT or ROLLBACK; use a savepoint');
    });
    // An error is reported before the server's next state.
    previous = result.catch(() => (scope.signal.aborted ? undefined : client.query('').catch(ignore)));
    return result;
  };

  const query = async (...args: unknown[]) => {
    scope.checkOpen();
    if (args.some((one) => typeof one === 'function' || Object(one).submit || Object(one).callback)) {
      throw new UsageError('callbacks, pg-cursor and streams are not supported in a transaction');
    }
    if (/^\s*begin\b/i.test(Object(args[0]).text ?? args[0])) {
      throw new UsageError("use a savepoint instead of BEGIN or Drizzle's `transaction`");
    }
    return inTurn(() => Reflect.apply(client.query, client, args));
  };

  const { escapeIdentifier, escapeLiteral } = client;
  return {
    engine: 'postgres',
    handle: Object.assign(new EnlistedClient(), {
      query,
      escapeIdentifier,
      escapeLiteral,
    }) as unknown as PoolClient,
    async begin(script) {
      await client.query(['BEGIN', ...script].join(';'));
    },
    async end(script) {
      await inTurn(() => client.query(script.join(';')));
    },
    async close(failed) {
      if (failed) await previous.then(() => client.query('ROLLBACK')).catch(ignore);
      const isClean = client.getTransactionStatus() === 'I';
      client.release(!isClean);
      if (isClean) client.off('error', ignore);
    },
  };
}
