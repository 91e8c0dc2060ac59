/** Work that would escape its transaction fails before it writes, and innocent work does not. */

import assert from 'node:assert/strict';
import { AsyncResource } from 'node:async_hooks';
import { once } from 'node:events';
import { Agent, createServer, get } from 'node:http';
import type { AddressInfo } from 'node:net';
import { text } from 'node:stream/consumers';
import { after, beforeEach, describe, type TestContext } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { PrismaPg } from '@prisma/adapter-pg';
import { drizzle as drizzleOnMysql } from 'drizzle-orm/mysql2';
import { drizzle as drizzleOnPg } from 'drizzle-orm/node-postgres';
import fastq from 'fastq';
import knex from 'knex';
import { Kysely, MysqlDialect, PostgresDialect, sql } from 'kysely';
import mysql from 'mysql2/promise';
import PQueue from 'p-queue';
import pg from 'pg';
import { DataTypes, Sequelize } from 'sequelize';
import { declareLocalDatabase, outside, Synod, UsageError } from 'synod-sdk';
import * as withMysql from 'synod-sdk/mysql2';
import * as withPg from 'synod-sdk/pg';
import * as withSequelize from 'synod-sdk/sequelize';
import * as withTypeorm from 'synod-sdk/typeorm';
import { DataSource } from 'typeorm';
import { PrismaClient } from './generated/client.ts';
import { openPrisma, openSequelize, openTypeorm, type Store } from './stores.ts';
import { mysqlOrMariadb, postgres, type Queryable, resetNumbers, waitUntil } from './support.ts';

const ignore = () => {};
const insertSql = (n: number) => `INSERT INTO numbers VALUES (${n})`;
const insert = (db: Queryable, n: number) => db.query(insertSql(n));
const unregistered = /is not registered.*txn\.enlist.*outside.*declareLocalDatabase/;
const enclosed = /was started inside a local transaction/;

interface AnyPool extends Queryable {
  end(): Promise<void>;
}

type Work = () => Promise<unknown>;

const drivers = {
  postgres: {
    ...postgres,
    createPool: (url: string, max: number): AnyPool => new pg.Pool({ connectionString: url, max }),
    connect: (pool: AnyPool) => (pool as pg.Pool).connect(),
    async createConnection(): Promise<AnyPool> {
      const client = new pg.Client({ connectionString: postgres.url });
      await client.connect();
      return client;
    },
    register: (pool: AnyPool) => withPg.register(pool as pg.Pool),
    rowsOf: (result: unknown) => Object(result).rows as { n: number }[],
    dialect: (pool: AnyPool) => new PostgresDialect({ pool: pool as pg.Pool }),
    knexClient: 'pg',
    inDrizzleTransaction: (pool: AnyPool, work: Work) => drizzleOnPg(pool as pg.Pool).transaction(work),
  },
  mysql: {
    ...mysqlOrMariadb,
    createPool: (uri: string, connectionLimit: number): AnyPool => mysql.createPool({ uri, connectionLimit }),
    connect: (pool: AnyPool) => (pool as mysql.Pool).getConnection(),
    createConnection: (): Promise<AnyPool> => mysql.createConnection(mysqlOrMariadb.url),
    register: (pool: AnyPool) => withMysql.register(pool as mysql.Pool),
    rowsOf: (result: unknown) => Object(result)[0] as { n: number }[],
    dialect: (pool: AnyPool) => new MysqlDialect({ pool: (pool as mysql.Pool).pool }),
    knexClient: 'mysql2',
    inDrizzleTransaction: (pool: AnyPool, work: Work) => drizzleOnMysql(pool as mysql.Pool).transaction(work),
  },
};

for (const [type, driver] of Object.entries(drivers)) {
  const { synod, test, url } = driver;
  const plain = driver.createPool(url, 1);
  const registered = driver.createPool(url, 4);
  driver.register(registered);
  after(() => Promise.all([plain.end(), registered.end()]));

  const rows = async () =>
    driver.rowsOf(await plain.query('SELECT n FROM numbers ORDER BY n')).map(({ n }) => n);
  const assertEscapes = async (write: () => PromiseLike<unknown>) => {
    // The transaction fails even though its work ignores the error.
    await assert.rejects(
      synod.transaction(() => write().then(ignore, ignore)),
      unregistered,
    );
    assert.deepEqual(await rows(), []);
  };
  const connect = async (t: TestContext, pool: AnyPool): Promise<Queryable> => {
    const connection = await driver.connect(pool);
    t.after(() => connection.release());
    return connection;
  };
  const dataSource = () => new DataSource({ type: type as 'postgres', url }).initialize();

  describe(type, () => {
    beforeEach(() => resetNumbers(plain));

    test('a pool or a connection that is not registered is rejected', async (t) => {
      const connection = await driver.createConnection();
      t.after(() => connection.end());
      await assertEscapes(() => insert(plain, 1));
      await assertEscapes(() => insert(connection, 1));
    });

    test('a library that hides its pool is rejected', async (t) => {
      const source = await dataSource();
      const sequelize = new Sequelize(url, { logging: false });
      const kysely = new Kysely({ dialect: driver.dialect(driver.createPool(url, 1)) });
      t.after(() => Promise.all([source.destroy(), sequelize.close(), kysely.destroy()]));
      await sequelize.authenticate();
      await assertEscapes(() => source.query(insertSql(1)));
      await assertEscapes(() => sequelize.query(insertSql(1)));
      await assertEscapes(() => sql.raw(insertSql(1)).execute(kysely));
    });

    test('work that continues after the deadline is rejected', async () => {
      const resumed = Promise.withResolvers<void>();
      let writing: Promise<unknown> | undefined;
      const work = () => (writing = resumed.promise.then(() => insert(plain, 1)));
      await assert.rejects(synod.transaction(work, { deadlineMs: 1_000 }), /deadline/);
      resumed.resolve();
      await assert.rejects(Promise.resolve(writing), unregistered);
    });

    test('`outside`, a try, a hook and a timer that outlives the scope may use any pool', async () => {
      const step = new Synod({ address: driver.agent }).step('audit', {
        try: async () => void (await insert(plain, 2)),
        cancel: ignore,
      });
      const ended = Promise.withResolvers<void>();
      let exporting: Promise<unknown> | undefined;
      await synod.transaction(async (txn) => {
        await outside(() => insert(plain, 1));
        await step(txn, null);
        txn.afterCommit(() => insert(plain, 3));
        exporting = ended.promise.then(() => insert(plain, 4));
      });
      ended.resolve();
      await exporting;
      assert.deepEqual(await rows(), [1, 2, 3, 4]);
    });

    test('a promise that outlives an abort may read, but not write', async () => {
      const ended = Promise.withResolvers<void>();
      let late: Promise<unknown> | undefined;
      const aborting = synod.transaction(() => {
        late = ended.promise.then(rows).then(() => insert(plain, 1));
        return Promise.all([late, Promise.reject(new Error('declined'))]);
      });
      await assert.rejects(aborting, /declined/);
      ended.resolve();
      await assert.rejects(Promise.resolve(late), /after its transaction had aborted.*outside/);
      assert.deepEqual(await rows(), []);
    });

    test("an exporter's interval that began in a scope may write during it, and after its abort", async () => {
      let count = 0;
      const written: Promise<unknown>[] = [];
      let interval: NodeJS.Timeout | undefined;
      const aborting = synod.transaction(async () => {
        interval = setInterval(() => written.push(insert(plain, ++count).catch((error) => error)), 5);
        await waitUntil(() => count > 0);
        throw new Error('declined');
      });
      await aborting.catch(ignore);
      const countAtAbort = count;
      await waitUntil(() => count > countAtAbort);
      clearInterval(interval);
      await Promise.all(written);
      assert.equal((await rows()).length, count);
    });

    const queues: Record<string, () => (job: Work) => Promise<unknown>> = {
      'p-queue': () => {
        const queue = new PQueue({ concurrency: 1 });
        return (job) => queue.add(job);
      },
      'a chain of promises': () => {
        let last: Promise<unknown> = Promise.resolve();
        return (job) => (last = last.catch(ignore).then(job));
      },
      'a queue whose jobs are bound': () => {
        const queue = fastq.promise((job: Work) => job(), 1);
        return (job) => queue.push(AsyncResource.bind(job));
      },
    };
    for (const [name, createQueue] of Object.entries(queues)) {
      test(`each job of ${name} belongs to the request that has added it`, async () => {
        const enqueue = createQueue();
        const started = Promise.withResolvers<void>();
        const queued = Promise.withResolvers<void>();
        const done = Promise.withResolvers<void>();
        const open = synod.transaction(async () => {
          await enqueue(async () => {
            started.resolve();
            await queued.promise;
          });
          await done.promise;
        });
        await started.promise;
        const jobs = [enqueue(() => insert(plain, 1)), enqueue(() => insert(registered, 2))];
        queued.resolve();
        await Promise.allSettled(jobs).finally(done.resolve);
        await open;
        assert.deepEqual(await rows(), [1, 2]);

        await resetNumbers(plain);
        const gate = Promise.withResolvers<void>();
        void enqueue(() => gate.promise);
        await assertEscapes(() => {
          gate.resolve();
          return enqueue(() => insert(plain, 1));
        });
      });
    }

    test("a busy pool does not confuse a scope's statements with those of other requests", async (t) => {
      const pool = driver.createPool(url, 1);
      t.after(() => pool.end());
      const isDone = Promise.withResolvers<void>();
      const hasTried = Promise.withResolvers<void>();
      const failing = synod.transaction(async () => {
        // This scope opens the pool's only connection.
        await insert(pool, 100).catch(ignore);
        hasTried.resolve();
        await Promise.allSettled([101, 102, 103].map((n) => insert(pool, n)));
        await isDone.promise;
      });
      await hasTried.promise;
      await Promise.all([1, 2, 3].map((n) => insert(pool, n)));
      isDone.resolve();
      await assert.rejects(failing, unregistered);
      assert.deepEqual(await rows(), [1, 2, 3]);
    });

    test('a database that is declared local may be used, except through a registered pool', async (t) => {
      const name = `sessions_${process.pid}`;
      await plain.query(`CREATE DATABASE ${name}`);
      const localUrl = Object.assign(new URL(url), { pathname: name }).href;
      const [local, guarded] = [driver.createPool(localUrl, 2), driver.createPool(localUrl, 2)];
      t.after(() =>
        Promise.all([local.end(), guarded.end()]).then(() => plain.query(`DROP DATABASE ${name}`)),
      );
      driver.register(guarded);
      declareLocalDatabase(name);

      await synod.transaction(() => resetNumbers(local).then(() => insert(local, 1)));
      assert.equal(driver.rowsOf(await local.query('SELECT n FROM numbers')).length, 1);
      await assertEscapes(() => insert(plain, 1));
      await assert.rejects(
        synod.transaction(() => insert(guarded, 2)),
        UsageError,
      );
    });

    for (const [kind, pool] of Object.entries({ registered, unregistered: plain })) {
      test(`no scope begins in a local transaction on a pool that is ${kind}`, async (t) => {
        const connection = await connect(t, pool);
        await connection.query('BEGIN');
        await assert.rejects(synod.transaction(assert.fail as never), enclosed);
        await outside(() => synod.transaction(ignore));
        await connection.query('ROLLBACK');
        await synod.transaction(ignore);
      });
    }

    /** Its caller sends no statement of its own. */
    const begin = async (pool: AnyPool) => {
      const connection = await driver.connect(pool);
      await ('beginTransaction' in connection ? connection.beginTransaction() : connection.query('BEGIN'));
      return connection;
    };
    const rollBack = (connection: Queryable & { release(): void }) =>
      connection.query('ROLLBACK').finally(() => connection.release());

    for (const [kind, pool] of Object.entries({ registered, unregistered: plain })) {
      test(`no scope begins in a transaction that a helper has begun on a pool that is ${kind}`, async () => {
        const local = await begin(pool);
        try {
          await sleep(1);
          await assert.rejects(synod.transaction(ignore), enclosed);
          await outside(() => synod.transaction(ignore));
        } finally {
          await rollBack(local);
        }
        await synod.transaction(ignore);
      });
    }

    test("a helper's transaction does not matter to the code that runs beside its caller", async () => {
      const begun = Promise.withResolvers<void>();
      const finished = Promise.withResolvers<void>();
      const other = (async () => {
        const local = await begin(registered);
        begun.resolve();
        await finished.promise;
        await rollBack(local);
      })();
      await begun.promise;
      await synod.transaction(ignore).finally(finished.resolve);
      await other;
    });

    test('in a batch, the transaction of one item does not matter to another', async () => {
      const finished = Promise.withResolvers<void>();
      const begun = Promise.withResolvers<void>();
      const handle = async (isSlow: boolean) => {
        const local = await begin(registered);
        if (isSlow) begun.resolve();
        await (isSlow ? finished : begun).promise;
        await rollBack(local);
        await synod.transaction(ignore).finally(finished.resolve);
      };
      await Promise.all([true, false].map(handle));
    });

    test("a helper's transaction does not matter to the next request on a keep-alive connection", async (t) => {
      const finished = Promise.withResolvers<void>();
      const server = createServer(async (request, response) => {
        if (request.url === '/local') {
          const local = await begin(registered);
          response.end();
          await finished.promise.then(() => rollBack(local));
        } else {
          response.end(await synod.transaction(ignore).then(() => 'committed', String));
        }
      }).listen(0, '127.0.0.1');
      await once(server, 'listening');
      t.after(() => server.close().closeAllConnections());
      const { port } = server.address() as AddressInfo;
      const agent = new Agent({ keepAlive: true, maxSockets: 1 });
      const send = async (path: string) =>
        text((await once(get({ host: '127.0.0.1', port, path, agent }), 'response'))[0]);
      await send('/local');
      assert.equal(await send('/global').finally(finished.resolve), 'committed');
    });

    test("no scope begins in Knex's transaction", async (t) => {
      const db = knex({ client: driver.knexClient, connection: url });
      t.after(() => db.destroy());
      await assert.rejects(
        db.transaction(() => synod.transaction(ignore)),
        enclosed,
      );
      const direct = await db.transaction();
      await assert.rejects(synod.transaction(ignore), enclosed).finally(() => direct.rollback());

      const fromHelper = await (() => db.transaction())();
      await db('numbers').transacting(fromHelper).insert({ n: 1 });
      await assert.rejects(synod.transaction(ignore), enclosed).finally(() => fromHelper.rollback());
      await synod.transaction(ignore);
    });

    type Library = { transaction(work: Work): PromiseLike<unknown>; close(): unknown };
    const unregisteredLibraries: Record<string, () => Library | Promise<Library>> = {
      Knex() {
        const db = knex({ client: driver.knexClient, connection: url });
        return { transaction: (work) => db.transaction(work), close: () => db.destroy() };
      },
      async TypeORM() {
        const source = await dataSource();
        return { transaction: (work) => source.transaction(work), close: () => source.destroy() };
      },
      Sequelize: () => new Sequelize(url, { logging: false }),
      Drizzle: () => ({ transaction: (work) => driver.inDrizzleTransaction(plain, work), close: ignore }),
      ...(type === 'postgres' && {
        Prisma() {
          const prisma = new PrismaClient({ adapter: new PrismaPg({ connectionString: url }) });
          return { transaction: (work) => prisma.$transaction(work), close: () => prisma.$disconnect() };
        },
      }),
    };
    for (const [name, open] of Object.entries(unregisteredLibraries)) {
      test(`no scope begins in the callback of an unregistered ${name}, but beside it`, async (t) => {
        const library = await open();
        t.after(() => library.close());
        const tried = Promise.withResolvers<unknown>();
        const finished = Promise.withResolvers<void>();
        const local = library.transaction(async () => {
          await sleep(1);
          tried.resolve(await synod.transaction(ignore).catch(String));
          await finished.promise;
        });
        const result = await tried.promise;
        await synod.transaction(ignore).finally(finished.resolve);
        await local;
        assert.match(String(result), enclosed);
      });
    }

    test('no scope begins in the unmanaged transaction of an unregistered TypeORM or Sequelize', async (t) => {
      const source = await dataSource();
      const sequelize = new Sequelize(url, { logging: false });
      t.after(() => Promise.all([source.destroy(), sequelize.close()]));
      const runner = source.createQueryRunner();
      await runner.startTransaction();
      await runner.query(insertSql(1));
      const end = () => runner.rollbackTransaction().finally(() => runner.release());
      await assert.rejects(synod.transaction(ignore), enclosed).finally(end);
      const transaction = await sequelize.transaction();
      await assert.rejects(synod.transaction(ignore), enclosed).finally(() => transaction.rollback());
      await synod.transaction(ignore);
    });

    test("another request's local transaction does not matter, even on a connection that this one has used", async () => {
      const pool = driver.createPool(url, 1);
      const earlier = await driver.connect(pool);
      await (earlier as Queryable).query('BEGIN');
      await (earlier as Queryable).query('COMMIT');
      earlier.release();

      const begun = Promise.withResolvers<void>();
      const finished = Promise.withResolvers<void>();
      const otherRequest = async () => {
        const connection = await driver.connect(pool);
        await (connection as Queryable).query('BEGIN');
        await insert(connection, 1);
        begun.resolve();
        await finished.promise;
        await (connection as Queryable).query('COMMIT');
        connection.release();
      };
      const thisRequest = () => begun.promise.then(() => synod.transaction(ignore)).finally(finished.resolve);
      await Promise.all([otherRequest(), thisRequest()]).finally(() => pool.end());
      assert.deepEqual(await rows(), [1]);
    });

    test('a scope may begin once the connection of a local transaction is closed', async () => {
      const connection = await driver.createConnection();
      await connection.query('BEGIN');
      await connection.end();
      await sleep(0);
      await synod.transaction(ignore);
    });

    test("no scope begins in Kysely's transaction", async () => {
      const kysely = new Kysely({ dialect: driver.dialect(registered) });
      await assert.rejects(
        kysely.transaction().execute(() => synod.transaction(ignore)),
        enclosed,
      );
      const controlled = await kysely.startTransaction().execute();
      await controlled
        .insertInto('numbers' as never)
        .values({ n: 1 })
        .execute();
      await assert
        .rejects(synod.transaction(ignore), enclosed)
        .finally(() => controlled.rollback().execute());
      await synod.transaction(ignore);
    });

    const stores: Record<string, () => Store | Promise<Store>> = {
      TypeORM: () => openTypeorm({ type: type as 'postgres', url }),
      Sequelize: () => openSequelize(url),
      ...(type === 'postgres' && { Prisma: openPrisma }),
    };
    for (const [library, open] of Object.entries(stores)) {
      test(`no scope begins in the callback of ${library}'s transaction, but beside it`, async (t) => {
        const store = await open();
        t.after(() => store.close());
        let isOpen = false;
        const finished = Promise.withResolvers<void>();
        const local = store.transaction(async () => {
          isOpen = true;
          await assert.rejects(synod.transaction(ignore), enclosed);
          await finished.promise;
        });
        await waitUntil(() => isOpen);
        await synod.transaction(ignore).finally(finished.resolve);
        await local;
      });
    }

    test("no scope begins in the transaction of TypeORM's query runner", async (t) => {
      const source = withTypeorm.register(await dataSource());
      t.after(() => source.destroy());
      const runner = source.createQueryRunner();
      await runner.startTransaction();
      await runner.manager.query(insertSql(1));
      await assert.rejects(synod.transaction(ignore), enclosed);
      await runner.rollbackTransaction().finally(() => runner.release());
      await synod.transaction(ignore);
    });

    test("no scope begins in Sequelize's unmanaged transaction", async (t) => {
      const sequelize = withSequelize.register(new Sequelize(url, { logging: false }));
      t.after(() => sequelize.close());
      const columns = { n: { type: DataTypes.INTEGER, primaryKey: true } };
      const Numbers = sequelize.define('numbers', columns, { timestamps: false });
      for (const usesModel of [true, false]) {
        const transaction = await sequelize.transaction();
        await (usesModel
          ? Numbers.create({ n: 1 }, { transaction })
          : sequelize.query(insertSql(1), { transaction }));
        await assert.rejects(synod.transaction(ignore), enclosed).finally(() => transaction.rollback());
        await synod.transaction(ignore);
      }
    });
  });
}

postgres.test('Prisma is rejected on a pool of its own', async (t) => {
  const prisma = new PrismaClient({ adapter: new PrismaPg({ connectionString: postgres.url }) });
  t.after(() => prisma.$disconnect());
  await assert.rejects(
    postgres.synod.transaction(() => prisma.$executeRawUnsafe(insertSql(1))),
    unregistered,
  );
});

mysqlOrMariadb.test(
  'a statement that an unregistered connection has prepared earlier is rejected',
  async (t) => {
    const connection = await mysql.createConnection(mysqlOrMariadb.url);
    t.after(() => connection.end());
    const statement = await connection.prepare(insertSql(1));
    await assert.rejects(
      mysqlOrMariadb.synod.transaction(() => statement.execute([])),
      unregistered,
    );
  },
);

mysqlOrMariadb.test('without autocommit, no scope begins after a write, but after a read', async (t) => {
  const connection = await mysql.createConnection(mysqlOrMariadb.url);
  t.after(() => connection.end());
  await resetNumbers(connection);
  await connection.query('SET autocommit = 0');
  await connection.query('SELECT count(*) FROM numbers');
  await mysqlOrMariadb.synod.transaction(ignore);
  await insert(connection, 1);
  await assert.rejects(mysqlOrMariadb.synod.transaction(ignore), enclosed);
  await connection.rollback();
  await mysqlOrMariadb.synod.transaction(ignore);
});
