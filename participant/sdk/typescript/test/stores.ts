/** Each database library behind one interface, for the cases in `modes.test.ts`. Its table holds a set of numbers. */

import { createRequire } from 'node:module';
import { PrismaPg } from '@prisma/adapter-pg';
import mysql from 'mysql2/promise';
import pg from 'pg';
import { Sequelize } from 'sequelize';
import type { Enlistable, OutgoingMessage, Scope } from 'synod-sdk';
import * as withMysql from 'synod-sdk/mysql2';
import * as withPg from 'synod-sdk/pg';
import * as withPrisma from 'synod-sdk/prisma';
import * as withSequelize from 'synod-sdk/sequelize';
import type { TestMode } from 'synod-sdk/testing';
import * as withTypeorm from 'synod-sdk/typeorm';
import { DataSource, type DataSourceOptions } from 'typeorm';
import { PrismaClient } from './generated/client.ts';
import { mysqlOrMariadb, postgres } from './support.ts';

const require = createRequire(import.meta.url);

export type Publish = (topic: string, body: number) => Promise<void>;

export interface Store {
  readonly target: Enlistable<unknown>;
  /** Runs a statement outside any scope, in the test's transaction if there is one. Returns its rows. */
  query(sql: string): Promise<{ n: number }[]>;
  execute(scope: Scope, sql: string): Promise<unknown>;
  publish(scope: Scope, topic: string, body: number): Promise<void>;
  publishMany(scope: Scope, messages: OutgoingMessage[]): Promise<void>;
  /** Runs the library's own transaction. */
  transaction(work: (publish: Publish) => Promise<void>): Promise<unknown>;
  /** Begins a test's transaction, and returns what rolls it back. */
  beginTest(mode: TestMode): Promise<() => Promise<unknown>>;
  close(): Promise<unknown>;
}

const ordered = { key: 'one' };

async function withControl(run: (sql: string) => Promise<unknown>, work: () => Promise<void>): Promise<void> {
  await run('BEGIN');
  try {
    await work();
  } catch (error) {
    await run('ROLLBACK');
    throw error;
  }
  await run('COMMIT');
}

export function openPg(): Store & { target: withPg.RegisteredPool } {
  const pool = withPg.register(new pg.Pool({ connectionString: postgres.url, max: 4 }));
  let reader: Pick<pg.Pool, 'query'> = pool;
  return {
    target: pool,
    query: async (sql) => (await reader.query(sql)).rows,
    execute: async (scope, sql) => (await scope.enlist(pool)).query(sql),
    publish: async (scope, topic, body) => withPg.publish(await scope.enlist(pool), topic, body, ordered),
    publishMany: async (scope, messages) => withPg.publishMany(await scope.enlist(pool), messages),
    async transaction(work) {
      const client = await pool.connect();
      const publish: Publish = (topic, body) => withPg.publish(client, topic, body, ordered);
      await withControl(
        (sql) => client.query(sql),
        () => work(publish),
      ).finally(client.release);
    },
    async beginTest(mode) {
      const client = await pool.connect();
      await client.query('BEGIN');
      mode.redirect(pool, client);
      reader = client;
      return async () => {
        reader = pool;
        await client.query('ROLLBACK').finally(client.release);
      };
    },
    close: () => pool.end(),
  };
}

export function openMysql(): Store {
  const pool = withMysql.register(mysql.createPool(mysqlOrMariadb.url), mysqlOrMariadb.options);
  let reader: Pick<mysql.Pool, 'query'> = pool;
  return {
    target: pool,
    query: async (sql) => (await reader.query(sql))[0] as { n: number }[],
    execute: async (scope, sql) => (await scope.enlist(pool)).query(sql),
    publish: async (scope, topic, body) => withMysql.publish(await scope.enlist(pool), topic, body, ordered),
    publishMany: async (scope, messages) => withMysql.publishMany(await scope.enlist(pool), messages),
    async transaction(work) {
      const connection = await pool.getConnection();
      const publish: Publish = (topic, body) => withMysql.publish(connection, topic, body, ordered);
      await withControl(
        (sql) => connection.query(sql),
        () => work(publish),
      ).finally(() => connection.release());
    },
    async beginTest(mode) {
      const connection = await pool.getConnection();
      await connection.beginTransaction();
      mode.redirect(pool, connection);
      reader = connection;
      return async () => {
        reader = pool;
        await connection.rollback().finally(() => connection.release());
      };
    },
    close: () => pool.end(),
  };
}

export async function openPrisma(): Promise<Store> {
  const store = openPg();
  const prisma = await withPrisma.register(
    new PrismaClient({ adapter: new PrismaPg(store.target) }),
    store.target,
  );
  return {
    ...store,
    target: prisma,
    execute: async (scope, sql) => (await scope.enlist(prisma)).$executeRawUnsafe(sql),
    publish: async (scope, topic, body) =>
      withPrisma.publish(await scope.enlist(prisma), topic, body, ordered),
    publishMany: async (scope, messages) => withPrisma.publishMany(await scope.enlist(prisma), messages),
    transaction: (work) =>
      prisma.$transaction((tx) => work((topic, body) => withPrisma.publish(tx, topic, body, ordered)), {
        maxWait: 60_000,
        timeout: 60_000,
      }),
  };
}

export async function openTypeorm(options: DataSourceOptions): Promise<Store> {
  const source = withTypeorm.register(await new DataSource(options).initialize());
  let reader = source.manager;
  return {
    target: source,
    query: (sql) => reader.query(sql),
    execute: async (scope, sql) => (await scope.enlist(source)).query(sql),
    publish: async (scope, topic, body) =>
      withTypeorm.publish(await scope.enlist(source), topic, body, ordered),
    publishMany: async (scope, messages) => withTypeorm.publishMany(await scope.enlist(source), messages),
    transaction: (work) =>
      source.transaction((manager) =>
        work((topic, body) => withTypeorm.publish(manager, topic, body, ordered)),
      ),
    async beginTest(mode) {
      const runner = source.createQueryRunner();
      await runner.startTransaction();
      mode.redirect(source, runner);
      reader = runner.manager;
      return async () => {
        reader = source.manager;
        await runner.rollbackTransaction().finally(() => runner.release());
      };
    },
    close: () => source.destroy(),
  };
}

/** Without a URL, it uses SQLite in memory. Node.js rejects Sequelize's URL for that. */
export function openSequelize(url?: string): Store {
  const sequelize = withSequelize.register(
    url
      ? new Sequelize(url, { logging: false })
      : new Sequelize({ dialect: 'sqlite', storage: ':memory:', dialectModule: sqlite3, logging: false }),
  );
  let transaction: Awaited<ReturnType<Sequelize['transaction']>> | undefined;
  return {
    target: sequelize,
    query: async (sql) => (await sequelize.query(sql, { transaction }))[0] as { n: number }[],
    execute: async (scope, sql) => sequelize.query(sql, { transaction: await scope.enlist(sequelize) }),
    publish: async (scope, topic, body) =>
      withSequelize.publish(await scope.enlist(sequelize), topic, body, ordered),
    publishMany: async (scope, messages) =>
      withSequelize.publishMany(await scope.enlist(sequelize), messages),
    transaction: (work) =>
      sequelize.transaction({ transaction }, (own) =>
        work((topic, body) => withSequelize.publish(own, topic, body, ordered)),
      ),
    async beginTest(mode) {
      const begun = await sequelize.transaction();
      mode.redirect(sequelize, begun);
      transaction = begun;
      return () => {
        transaction = undefined;
        return begun.rollback();
      };
    },
    close: () => sequelize.close(),
  };
}

type Callback = (this: unknown, error: unknown, rows?: unknown) => void;

/** The package `sqlite3` must be compiled during its installation. This offers its interface on better-sqlite3. */
const sqlite3 = {
  Database: class {
    readonly filename = ':memory:';
    readonly #database = require('better-sqlite3')(this.filename);

    constructor(_filename: string, _mode: number, opened: Callback) {
      process.nextTick(opened);
    }

    serialize(work: () => void): void {
      work();
    }

    all(sql: string, ...args: unknown[]): void {
      const callback = (args.at(-1) ?? (() => {})) as Callback;
      try {
        const statement = this.#database.prepare(sql);
        const result = statement.reader ? statement.all() : statement.run();
        process.nextTick(() =>
          callback.call({ lastID: result.lastInsertRowid }, null, statement.reader ? result : []),
        );
      } catch (error) {
        process.nextTick(callback, error);
      }
    }

    run(sql: string, ...args: unknown[]): void {
      this.all(sql, ...args);
    }

    close(closed: Callback): void {
      this.#database.close();
      process.nextTick(closed);
    }
  },
};
