/** The integration for Kysely, on a registered pool of pg or mysql2. */

import type { PoolConnection } from 'mysql2/promise';
import type { PoolClient } from 'pg';
import { type Branch, type Enlistable, isMock, registerLibrary, unsupportedError } from './index.ts';
import * as mysql2 from './mysql2.ts';
import * as pg from './pg.ts';

/** A `Kysely` instance, whose form for a single connection has the type `Handle`. */
export interface Kysely<Handle> {
  connection(): { execute(work: (db: Handle) => Promise<void>): Promise<unknown> };
}

type RegisteredPool = pg.RegisteredPool | mysql2.RegisteredPool;

/**
 * Registers an instance, with its plugins, once at startup, and returns it. Its dialect must use `pool`, which is checked.
 * `txn.enlist(db)` returns a `Kysely` whose `transaction()` is a savepoint.
 */
export async function register<Db extends object, Handle extends object>(
  db: Db & Kysely<Handle>,
  pool: RegisteredPool,
): Promise<Db & Enlistable<Handle>> {
  if (isMock(db)) return db as unknown as Db & Enlistable<Handle>;
  if (typeof Object(db).connection !== 'function' || Object(db).isTransaction !== false) {
    throw unsupportedError(db, "'synod-sdk/kysely' takes the root Kysely instance");
  }
  let usesPool = false;
  const onRelease = () => {
    usesPool = true;
  };
  await substitute(pool, pool, () => db.connection().execute(async () => {}), onRelease);
  if (!usesPool) {
    throw unsupportedError(
      db,
      'register its pool first, and give that to its PostgresDialect or MysqlDialect',
    );
  }

  return registerLibrary<Db, object, Handle>(db, pool, (connection, branch) => {
    const opened = Promise.withResolvers<Handle>();
    const keepOpen = (handle: Handle) => {
      opened.resolve(withSavepoints(handle, branch));
      return branch.closed;
    };
    // The guard then rejects any other connection that the dialect or its hooks take.
    return branch.run(() => {
      substitute(pool, connection, () => db.connection().execute(keepOpen)).catch(opened.reject);
      return opened.promise;
    });
  });
}

/** Makes the connection that `open` takes from the pool send its statements to `target`. */
function substitute<T>(pool: RegisteredPool, target: object, open: () => T, release = () => {}): T {
  if ('getConnection' in pool) {
    const connection = Object.assign(mysql2.withCallbacks(target as PoolConnection), { release });
    return mysql2.withConnection(pool, connection, open);
  }
  const query = (target as PoolClient).query.bind(target);
  return pg.withClient(pool, { query, release } as PoolClient, open);
}

/** Replaces `transaction`, whose `BEGIN` the branch would reject. */
function withSavepoints<Handle extends object>(handle: Handle, branch: Branch): Handle {
  const rejectSetting = () =>
    branch.reject(
      "Kysely's isolation level and access mode cannot apply to a branch; set the defaults of the pool's sessions instead",
    );
  const builder = {
    execute: (work: (db: Handle) => unknown) => branch.savepoint(() => work(handle)),
    setIsolationLevel: rejectSetting,
    setAccessMode: rejectSetting,
  };
  return Object.assign(handle, { transaction: () => builder });
}
