/** The integration for mysql2's promise API, on MySQL and MariaDB. */

import type { Pool, PoolConnection } from 'mysql2/promise';
import { UsageError } from './errors.ts';
import { type PublishOptions, publishStatement } from './publish.ts';
import { type Branch, currentScope, type EnlistOptions, type Scope } from './scope.ts';

export type EnlistedConnection = Pick<PoolConnection, 'query' | 'execute'>;

/** Returns the current scope's connection from this pool. It accepts statements until the scope ends. */
export async function enlist(pool: Pool, options: EnlistOptions = {}): Promise<EnlistedConnection> {
  const scope = currentScope();
  if (!('getConnection' in pool) || 'promise' in pool) {
    throw new UsageError("`enlist` needs a pool of 'mysql2/promise', outside any (test) transaction");
  }
  return scope.enlist(pool, options, async () => open(scope, await pool.getConnection()));
}

/** Publishes a message if the connection's transaction commits. A body other than bytes or a string is sent as JSON. */
export async function publish(
  connection: Pick<PoolConnection, 'query'>,
  topic: string,
  body: unknown,
  options: PublishOptions = {},
): Promise<void> {
  const { sql, values } = publishStatement('mysql', topic, body, options);
  await connection.query(sql, values);
}

function open(scope: Scope, connection: PoolConnection): Branch<EnlistedConnection> {
  const guarded =
    (method: CallableFunction) =>
    async (...args: unknown[]) => {
      scope.checkOpen();
      return Reflect.apply(method, connection, args);
    };
  const run = async (script: string[]) => {
    for (const sql of script) await connection.query(sql);
  };
  return {
    engine: 'mysql',
    handle: { query: guarded(connection.query), execute: guarded(connection.execute) } as EnlistedConnection,
    begin: run,
    end: run,
    // The scripts have changed the session, and an XA transaction rejects ROLLBACK.
    close: async (failed) => (failed ? connection.destroy() : connection.release()),
  };
}
