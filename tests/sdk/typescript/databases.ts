/** The adapter's database libraries. Each loads only its own packages. */

import { type OutgoingMessage, type PublishOptions, publishWith, type Scope } from 'synod-sdk';

export interface Handle {
  execute(sql: string): PromiseLike<unknown>;
  save(id: string): PromiseLike<unknown>;
  native?(action: string): PromiseLike<unknown>;
  /** Publishes an array with `publishMany`. */
  publish(messages: OutgoingMessage | OutgoingMessage[]): Promise<void>;
}

interface Publisher<Target> {
  publish(target: Target, topic: string, body: unknown, options: PublishOptions): Promise<void>;
  publishMany(target: Target, messages: OutgoingMessage[]): Promise<void>;
}

function publishOn<Target>(library: Publisher<Target>, target: Target): Handle['publish'] {
  return (messages) =>
    Array.isArray(messages)
      ? library.publishMany(target, messages)
      : library.publish(target, messages.topic, messages.body, { key: messages.key });
}

export type Name = 'a' | 'b';

interface Database {
  /** The pool or the root client. */
  root: Handle;
  enlist(scope: Scope): Promise<Handle>;
  afterCommit?(scope: Scope, hook: () => Promise<void>): Promise<void>;
  /** Runs a local transaction. */
  local(scope: Scope, work: (handle: Handle) => Promise<void>): Promise<void>;
  /** Runs the library's own transaction outside any scope. `work` ends by throwing. */
  enclose(work: (handle: Pick<Handle, 'execute'>) => Promise<never>): Promise<void>;
}

export const libraries: Record<string, (url: string, database: Name) => Promise<Database>> = {
  pg: (url, database) => withPg(url, database, { usesDrizzle: false }),
  drizzle: (url, database) => withPg(url, database, { usesDrizzle: true }),
  prisma: withPrisma,
  mysql2: withMysql2,
  typeorm: (url, database) => withTypeorm(url, database, 'typeorm'),
  'typeorm-0.3': (url, database) => withTypeorm(url, database, 'typeorm-0.3'),
  kysely: withKysely,
  sequelize: withSequelize,
};

const multipleStatements = 'MULTI_STATEMENTS' in process.env;
const engineOf = (url: string) => (url.startsWith('postgres') ? 'postgres' : 'mysql');

export async function openUnregistered(url: string): Promise<{ query(sql: string): Promise<unknown> }> {
  if (engineOf(url) === 'mysql') return (await import('mysql2/promise')).createPool(url);
  const { Pool } = await import('pg');
  return new Pool({ connectionString: url }).on('error', () => {});
}

async function openMysqlPool(uri: string, database: Name) {
  const { createPool } = await import('mysql2/promise');
  const { register } = await import('synod-sdk/mysql2');
  return register(createPool({ uri, connectionLimit: 3, multipleStatements }), { database });
}

async function openPgPool(connectionString: string, database: Name) {
  const { Pool } = await import('pg');
  const { register } = await import('synod-sdk/pg');
  return register(
    new Pool({ connectionString, max: 3 }).on('error', () => {}),
    { database },
  );
}

async function withPg(
  url: string,
  database: Name,
  { usesDrizzle }: { usesDrizzle: boolean },
): Promise<Database> {
  const library = await import('synod-sdk/pg');
  const pool = await openPgPool(url, database);
  const orm = usesDrizzle && {
    ...(await import('drizzle-orm/node-postgres')),
    ...(await import('drizzle-orm/pg-core')),
  };
  const toHandle = (client: import('pg').Pool | import('pg').PoolClient): Handle => {
    const handle: Handle = {
      execute: (sql) => client.query(sql),
      save: (id) => client.query('INSERT INTO ledger VALUES ($1)', [id]),
      publish: publishOn(library, client),
    };
    if (!orm) return handle;
    const db = orm.drizzle(client);
    return {
      ...handle,
      execute: (sql) => db.execute(sql),
      save: (id) => db.insert(orm.pgTable('ledger', { id: orm.text() })).values({ id }),
      native: (action) => db.transaction(async (tx) => void (action === 'rollback' && tx.rollback())),
    };
  };
  return {
    root: toHandle(pool),
    enlist: async (scope) => toHandle(await scope.enlist(pool)),
    local: (scope, work) => scope.savepoint(pool, (client) => work(toHandle(client))),
    async enclose(work) {
      if (orm) return orm.drizzle(pool).transaction((tx) => work({ execute: (sql) => tx.execute(sql) }));
      const client = await pool.connect();
      try {
        await client.query('BEGIN');
        await work(toHandle(client));
      } finally {
        await client.query('ROLLBACK').finally(client.release);
      }
    },
  };
}

async function withPrisma(url: string, database: Name): Promise<Database> {
  const { PrismaClient } = await import('./generated/client.ts');
  const { PrismaPg } = await import('@prisma/adapter-pg');
  const library = await import('synod-sdk/prisma');
  const { register } = library;
  const pool = await openPgPool(url, database);
  const prisma = await register(new PrismaClient({ adapter: new PrismaPg(pool) }), pool);
  const toHandle = (tx: Pick<typeof prisma, '$executeRawUnsafe' | 'ledger'>): Handle => ({
    execute: (sql) => tx.$executeRawUnsafe(sql),
    save: (id) => tx.ledger.create({ data: { id } }),
    publish: publishOn(library, tx),
  });
  return {
    root: toHandle(prisma),
    enlist: async (scope) => toHandle(await scope.enlist(prisma)),
    local: async (scope, work) => (await scope.enlist(prisma)).$transaction((tx) => work(toHandle(tx))),
    enclose: (work) => prisma.$transaction((tx) => work(toHandle(tx))),
  };
}

async function withMysql2(uri: string, database: Name): Promise<Database> {
  const library = await import('synod-sdk/mysql2');
  const pool = await openMysqlPool(uri, database);
  const toHandle = (connection: import('mysql2/promise').Connection): Handle => ({
    execute: (sql) => connection.query(sql),
    save: (id) => connection.execute('INSERT INTO ledger VALUES (?)', [id]),
    native: (action) => (action === 'commit' ? connection.commit() : connection.rollback()),
    publish: publishOn(library, connection),
  });
  return {
    root: toHandle(pool),
    enlist: async (scope) => toHandle(await scope.enlist(pool)),
    local: (scope, work) => scope.savepoint(pool, (connection) => work(toHandle(connection))),
    async enclose(work) {
      const connection = await pool.getConnection();
      try {
        await connection.beginTransaction();
        await work(toHandle(connection));
      } finally {
        await connection.rollback().finally(() => connection.release());
      }
    },
  };
}

async function withTypeorm(url: string, database: Name, packageName: string): Promise<Database> {
  const { DataSource, EntitySchema }: typeof import('typeorm') = await import(packageName);
  const library = await import('synod-sdk/typeorm');
  const { enlist, register } = library;
  const Ledger = new EntitySchema<{ id: string }>({
    name: 'ledger',
    columns: { id: { type: String, primary: true } },
  });
  const options = { url, poolSize: 3, multipleStatements, entities: [Ledger] };
  const dataSource = register(await new DataSource({ type: engineOf(url), ...options }).initialize(), {
    database,
  });
  const toHandle = (ledger: import('typeorm').Repository<{ id: string }>): Handle => ({
    execute: (sql) => ledger.query(sql),
    save: (id) => ledger.save({ id }),
    native: async (action) =>
      action === 'commit'
        ? ledger.queryRunner?.commitTransaction()
        : ledger.queryRunner?.rollbackTransaction(),
    publish: publishOn(library, ledger.manager),
  });
  const injected = dataSource.getRepository(Ledger);
  return {
    root: toHandle(injected),
    enlist: async (scope) => toHandle(await enlist(scope, injected)),
    local: async (scope, work) =>
      (await scope.enlist(dataSource)).transaction((manager) =>
        work(toHandle(manager.getRepository(Ledger))),
      ),
    enclose: (work) => dataSource.transaction((manager) => work(toHandle(manager.getRepository(Ledger)))),
  };
}

async function withKysely(url: string, database: Name): Promise<Database> {
  const { CompiledQuery, Kysely, MysqlDialect, PostgresDialect } = await import('kysely');
  const { register } = await import('synod-sdk/kysely');
  type Tables = { ledger: { id: string } };
  const pool = await (engineOf(url) === 'postgres' ? openPgPool : openMysqlPool)(url, database);
  const dialect = 'pool' in pool ? new MysqlDialect({ pool: pool.pool }) : new PostgresDialect({ pool });
  const root = await register(new Kysely<Tables>({ dialect }), pool);
  const toHandle = (db: import('kysely').Kysely<Tables>): Handle => ({
    execute: (sql) => db.executeQuery(CompiledQuery.raw(sql)),
    save: (id) => db.insertInto('ledger').values({ id }).execute(),
    async native(action) {
      const controlled = await db.startTransaction().execute();
      await (action === 'commit' ? controlled.commit() : controlled.rollback()).execute();
    },
    publish: (messages) =>
      publishWith(engineOf(url), db, [messages].flat(), {}, (sql, values) =>
        db.executeQuery(CompiledQuery.raw(sql, values)),
      ),
  });
  return {
    root: toHandle(root),
    enlist: async (scope) => toHandle(await scope.enlist(root)),
    local: async (scope, work) =>
      (await scope.enlist(root)).transaction().execute((db) => work(toHandle(db))),
    enclose: (work) => root.transaction().execute((db) => work(toHandle(db))),
  };
}

async function withSequelize(url: string, database: Name): Promise<Database> {
  const { DataTypes, Sequelize } = await import('sequelize');
  const library = await import('synod-sdk/sequelize');
  const { register } = library;
  const options = { pool: { max: 3 }, dialectOptions: { multipleStatements }, logging: false };
  const sequelize = register(new Sequelize(url, options), { database });
  const columns = { id: { type: DataTypes.STRING, primaryKey: true } };
  const Ledger = sequelize.define('ledger', columns, { freezeTableName: true, timestamps: false });
  const root: Handle = {
    execute: (sql) => sequelize.query(sql),
    save: (id) => Ledger.create({ id }),
    publish: (messages) => sequelize.transaction((local) => publishOn(library, local)(messages)),
  };
  const toHandle = (transaction: import('sequelize').Transaction): Handle => ({
    execute: (sql) => sequelize.query(sql, { transaction }),
    save: (id) => Ledger.create({ id }, { transaction }),
    native: (action) => (action === 'commit' ? transaction.commit() : transaction.rollback()),
    publish: publishOn(library, transaction),
  });
  return {
    root,
    enlist: async (scope) => toHandle(await scope.enlist(sequelize)),
    afterCommit: async (scope, hook) => (await scope.enlist(sequelize)).afterCommit(hook),
    local: async (scope, work) =>
      sequelize.transaction({ transaction: await scope.enlist(sequelize) }, (local) => work(toHandle(local))),
    enclose: (work) => sequelize.transaction((local) => work(toHandle(local))),
  };
}
