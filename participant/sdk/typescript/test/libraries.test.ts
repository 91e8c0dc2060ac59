/** How applications use TypeORM, Kysely and Sequelize. */

import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { createRequire } from 'node:module';
import { describe, type TestContext, test } from 'node:test';
import { MikroORM } from '@mikro-orm/postgresql';
import { CamelCasePlugin, Kysely, MysqlDialect, PostgresDialect } from 'kysely';
import mysql from 'mysql2/promise';
import pg from 'pg';
import { DataTypes, Sequelize } from 'sequelize';
import { outside, Synod, type Transaction } from 'synod-sdk';
import * as withKysely from 'synod-sdk/kysely';
import * as withMysql from 'synod-sdk/mysql2';
import * as withPg from 'synod-sdk/pg';
import * as withPrisma from 'synod-sdk/prisma';
import * as withSequelize from 'synod-sdk/sequelize';
import * as withTypeorm from 'synod-sdk/typeorm';
import { DataSource, type EntityManager, EntitySchema, Repository } from 'typeorm';
import { useCls } from './sequelize-cls.ts';
import { callInProcess, mysqlOrMariadb, postgres, type TestDatabase, waitUntil } from './support.ts';

const databases = { postgres, mysql: mysqlOrMariadb };
const require = createRequire(import.meta.url);
const fail = () => Promise.reject(new Error('declined'));
const ignore = () => {};
const unenlisted = /txn\.enlist.*outside/;

type Work = (txn: Transaction) => Promise<unknown>;

function helpersFor({ synod, waitForPhaseTwo }: TestDatabase) {
  const abortAfter = (work: Work) =>
    assert.rejects(
      synod.transaction((txn) => work(txn).then(fail)),
      /declined/,
    );

  /** Asserts that the transaction fails even though its work ignores the error. */
  const assertRejected = (work: Work, message: RegExp) =>
    assert.rejects(
      synod.transaction((txn) => work(txn).catch(ignore)),
      message,
    );

  /** Commits, and waits until the writes are visible. */
  async function commit(work: Work): Promise<void> {
    const { visible } = await synod.transaction(work);
    if (!visible) await waitForPhaseTwo();
  }

  return { abortAfter, assertRejected, commit };
}

const { assertRejected } = helpersFor(postgres);

test('pg 8.16 is rejected by its version, also below an ORM', async (t) => {
  const driver = require('pg-8.16');
  const dataSource = await new DataSource({ type: 'postgres', url: postgres.url, driver }).initialize();
  t.after(() => dataSource.destroy());
  const message = /version of pg is not supported.*8\.23/;
  assert.throws(() => withPg.register(new driver.Pool()), message);
  assert.throws(() => withTypeorm.register(dataSource), message);
  assert.throws(
    () => withSequelize.register(new Sequelize(postgres.url, { dialectModule: driver })),
    message,
  );
});

test('MikroORM is rejected by name', async () => {
  const orm = new MikroORM({ clientUrl: postgres.url, discovery: { warnWhenNoEntities: false } });
  for (const target of [orm, orm.em] as never[]) {
    for (const { register } of [withPg, withMysql, withTypeorm, withSequelize, withKysely, withPrisma]) {
      await assert.rejects(
        async () => Reflect.apply(register, undefined, [target]),
        /MikroORM is not supported/,
      );
    }
    await assertRejected((txn) => txn.enlist(target), /MikroORM is not supported/);
  }
});

test('unsupported objects, dialects and options are rejected by name', async (t) => {
  const url = postgres.url;
  const serializable = new DataSource({ type: 'postgres', url, isolationLevel: 'SERIALIZABLE' });
  await serializable.initialize();
  t.after(() => serializable.destroy());
  assert.throws(() => withTypeorm.register(serializable), /isolation level/);
  assert.throws(
    () => withTypeorm.register(serializable.manager as never),
    /EntityManager.*takes a DataSource/,
  );
  const cockroach = Object.assign(new DataSource({ type: 'cockroachdb', url, timeTravelQueries: false }), {
    isInitialized: true,
  });
  assert.throws(() => withTypeorm.register(cockroach), /its type is 'cockroachdb'/);

  assert.throws(
    () => withSequelize.register(new Sequelize({ dialect: 'mariadb', dialectModule: mysql })),
    /its dialect is 'mariadb'/,
  );
  assert.throws(
    () => withSequelize.register(new Sequelize(url, { isolationLevel: 'SERIALIZABLE' })),
    /`isolationLevel`/,
  );

  const pool = withPg.register(new pg.Pool({ connectionString: url }));
  const db = new Kysely({ dialect: new PostgresDialect({ pool }) });
  t.after(() => db.destroy());
  await assert.rejects(
    db.transaction().execute((local) => withKysely.register(local, pool)),
    /root Kysely instance/,
  );
});

test('a second copy of the SDK does not load', () => {
  const path = require.resolve('synod-sdk').replace('index.js', 'ambient.js');
  assert.equal(require('synod-sdk').Synod, Synod);
  delete require.cache[path];
  assert.throws(() => require(path), /loaded twice/);
});

describe('registration does not hide a later patch of a class', () => {
  /** Asserts that `use` calls each inherited method, also on a connection that was guarded before the patch. */
  async function assertPatched(t: TestContext, use: () => Promise<unknown>, methods: [object, string][]) {
    await use();
    const spies = methods.map(([object, name]) => t.mock.method(Object.getPrototypeOf(object), name));
    await use();
    const missed = methods.filter((_, index) => spies[index]?.mock.callCount() === 0);
    assert.deepEqual(
      missed.map(([, name]) => name),
      [],
    );
  }

  test('pg', async (t) => {
    const pool = withPg.register(new pg.Pool({ connectionString: postgres.url }));
    t.after(() => pool.end());
    const client = await pool.connect();
    client.release();
    await assertPatched(t, () => pool.query('SELECT 1'), [
      [pool, 'connect'],
      [client, 'query'],
    ]);
  });

  mysqlOrMariadb.test('mysql2', async (t) => {
    const pool = withMysql.register(mysql.createPool(mysqlOrMariadb.url));
    t.after(() => pool.end());
    const { connection } = await pool.getConnection();
    Object(connection).release();
    await assertPatched(t, () => pool.query('SELECT 1').then(() => pool.execute('SELECT 1')), [
      [pool.pool, 'getConnection'],
      [pool.pool, 'releaseConnection'],
      [connection, 'query'],
      [connection, 'execute'],
    ]);
  });

  test('Sequelize', async (t) => {
    const sequelize = withSequelize.register(new Sequelize(postgres.url, { logging: false }));
    t.after(() => sequelize.close());
    const use = () => sequelize.transaction((transaction) => sequelize.query('SELECT 1', { transaction }));
    await assertPatched(t, use, [
      [sequelize, 'transaction'],
      [sequelize, 'query'],
      [sequelize.connectionManager, 'getConnection'],
    ]);
  });
});

describe('private interfaces', () => {
  test("pg's `Pool.Client` and `Client.processID`", async (t) => {
    const pool = new pg.Pool({ connectionString: postgres.url });
    t.after(() => pool.end());
    const client = await pool.connect();
    const { rows } = await client.query('SELECT pg_backend_pid() AS id').finally(client.release);
    assert.deepEqual([Object(pool).Client, Object(client).processID], [pg.Client, rows[0].id]);
  });

  test("mysql2's `config.connectionLimit`, `resetOnRelease` and `clientFlags`", () => {
    const pool = mysql.createPool({ connectionLimit: 7, multipleStatements: true });
    const { config } = Object(pool.pool);
    assert.equal(config.connectionLimit, 7);
    assert.ok(config.connectionConfig.clientFlags & (1 << 16));
    delete config.resetOnRelease;
    assert.throws(() => withMysql.register(pool), /version of mysql2 is not supported/);
  });

  test("Prisma's `_requestHandler.dataloader` is checked at startup", () =>
    assert.rejects(withPrisma.register({ $extends() {} } as never, undefined as never), /use Prisma 7\.10/));

  test("Sequelize's `Transaction.connection`, `finished` and `sequelize` are used only in 6.37", () => {
    class Later extends Sequelize {
      static version = '7.0.0';
    }
    assert.throws(() => withSequelize.register(new Later(postgres.url)), /Sequelize 6\.37/);
  });

  const openReplicated = async (t: TestContext, type: 'postgres' | 'mysql') => {
    const { url } = databases[type];
    const replication = { master: { url }, slaves: [{ url }] };
    const dataSource = await new DataSource({ type, replication }).initialize();
    t.after(() => dataSource.destroy());
    return withTypeorm.register(dataSource);
  };

  test("TypeORM's `driver.master` and `slaves` hold the pools of `replication`", async (t) => {
    const replicated = await openReplicated(t, 'postgres');
    await assertRejected(() => replicated.createQueryRunner('slave').query('SELECT 1'), unenlisted);
  });

  mysqlOrMariadb.test("TypeORM's `driver.poolCluster` shows `replication` on MySQL", (t) =>
    assert.rejects(openReplicated(t, 'mysql'), /`replication`/),
  );
});

interface Account {
  id?: number;
  version?: number;
  name: string;
  parent?: Promise<Account>;
}

const accountSchema = new EntitySchema<Account>({
  name: 'account',
  columns: {
    id: { type: Number, primary: true, generated: true },
    version: { type: Number, version: true },
    name: { type: String, unique: true },
  },
  relations: { parent: { type: 'many-to-one', target: 'account', lazy: true, onDelete: 'SET NULL' } },
});

/** The usual form of a custom repository in Nest. */
class Accounts extends Repository<Account> {
  constructor(dataSource: DataSource) {
    super(accountSchema, dataSource.createEntityManager());
  }

  async names(cache: number | false = false): Promise<string[]> {
    return (await this.find({ order: { name: 'ASC' }, cache })).map(({ name }) => name);
  }
}

for (const database of ['postgres', 'mysql'] as const) {
  const { url, synod, options, test } = databases[database];
  const { abortAfter, assertRejected, commit } = helpersFor(databases[database]);

  describe(`TypeORM on ${database}`, () => {
    const { enlist } = withTypeorm;
    const open = async (t: TestContext) => {
      const type = database === 'mysql' ? 'mariadb' : database;
      const dataSource = new DataSource({
        type,
        url,
        entities: [accountSchema],
        synchronize: true,
        cache: true,
      });
      assert.throws(() => withTypeorm.register(dataSource), /initialize/);
      withTypeorm.register(await dataSource.initialize(), options);
      t.after(() => dataSource.destroy());
      await dataSource.query('DELETE FROM account');
      return { dataSource, accounts: new Accounts(dataSource) };
    };

    test('what would leave the branch, or commit half of a write, is rejected', async (t) => {
      const { dataSource, accounts } = await open(t);
      await assertRejected(() => accounts.save({ name: 'a' }), unenlisted);
      await assertRejected(() => dataSource.transaction(async () => {}), unenlisted);
      await assertRejected(
        async (txn) => (await enlist(txn, dataSource)).transaction('SERIALIZABLE', fail),
        /isolation/,
      );
      await assertRejected(
        async (txn) => (await enlist(txn, accounts)).createQueryBuilder().stream(),
        /stream/,
      );
      await assertRejected(
        async (txn) => void (await enlist(txn, accounts)).insert({ name: 'a' }).catch(ignore),
        /still running/,
      );
      await assert.rejects(dataSource.initialize(), /would not be guarded/);
      assert.deepEqual(await (await enlist(undefined, accounts)).names(), []);
    });

    test("a QueryRunner's transaction is rejected inside a scope, and around one", async (t) => {
      const { dataSource, accounts } = await open(t);
      await assertRejected(() => dataSource.createQueryRunner().startTransaction(), unenlisted);
      await assertRejected(
        async (txn) => (await enlist(txn, dataSource)).queryRunner?.startTransaction(),
        /enlisted QueryRunner cannot start/,
      );
      const runner = dataSource.createQueryRunner();
      await runner.startTransaction();
      const local = runner.manager.getRepository(accountSchema);
      await assertRejected(async () => {}, /inside a local transaction/);
      await outside(async () => {
        await assertRejected(() => local.save({ name: 'a' }), unenlisted);
        await assertRejected((txn) => enlist(txn, local), /open local transaction/);
        await assertRejected((txn) => enlist(txn, runner.manager), /open local transaction/);
      });
      await runner.commitTransaction();
      await runner.release();
      assert.deepEqual(await accounts.names(), []);
    });

    test("concurrent calls of `save` fail with the database's error, unless it is caught", async (t) => {
      const { accounts } = await open(t);
      await accounts.save({ name: 'a' });
      const work = async (txn: Transaction) => {
        const enlisted = await enlist(txn, accounts);
        await Promise.all([enlisted.save({ name: 'a' }), enlisted.save({ name: 'b' })]);
      };
      await assert.rejects(synod.transaction(work), /duplicate/i);
      await assertRejected(work, /one after the other/);
      assert.deepEqual(await accounts.names(), ['a']);
    });

    test('`save` stays atomic, and locks work', async (t) => {
      const { accounts } = await open(t);
      await commit(async (txn) => {
        const enlisted = await enlist(txn, accounts);
        await Promise.all([enlisted.save({ name: 'a' }), enlisted.save({ name: 'b' })]);
        await assert.rejects(enlisted.save([{ name: 'c' }, { name: 'a' }], { chunk: 1 }), /duplicate/i);
        await enlisted.findOneOrFail({ where: { name: 'a' }, lock: { mode: 'pessimistic_write' } });
      });
      assert.deepEqual(await accounts.names(), ['a', 'b']);
    });

    test('neither entities nor the cache show an aborted write', async (t) => {
      const { accounts } = await open(t);
      const [changed, removed] = [
        await accounts.save<Account>({ name: 'a' }),
        await accounts.save<Account>({ name: 'b' }),
      ];
      const added: Account = { name: 'c' };
      const removedId = removed.id;
      await abortAfter(async (txn) => {
        const enlisted = await enlist(txn, accounts);
        assert.deepEqual(await enlisted.names(600_000), ['a', 'b']);
        changed.name = 'd';
        await enlisted.save([changed, added]);
        await enlisted.remove(removed);
        assert.deepEqual(await enlisted.names(600_000), ['c', 'd']);
      });
      assert.deepEqual([added.id, changed.version, removed.id], [undefined, 1, removedId]);
      assert.deepEqual(await accounts.names(600_000), ['a', 'b']);
    });

    test('a lazy relation loads in the branch, and later through the pool', async (t) => {
      const { accounts } = await open(t);
      let loaded: Account | undefined;
      await commit(async (txn) => {
        const enlisted = await enlist(txn, accounts);
        const { id } = await enlisted.save({ name: 'a' });
        await enlisted.createQueryBuilder().relation('parent').of(id).set(id);
        assert.equal((await (await enlisted.findOneByOrFail({ id })).parent)?.name, 'a');
        loaded = await enlisted.findOneByOrFail({ id });
      });
      assert.equal((await loaded?.parent)?.name, 'a');
    });

    test('subscribers see one transaction, with its global outcome', async (t) => {
      const { dataSource, accounts } = await open(t);
      dataSource.subscribers.push({
        afterTransactionStart: ({ manager }) => manager.insert(accountSchema, { name: 'begun' }),
        beforeTransactionCommit: ({ manager }) => manager.insert(accountSchema, { name: 'ending' }),
        afterTransactionCommit: ({ manager }) => manager.insert(accountSchema, { name: 'committed' }),
        afterTransactionRollback: ({ manager }) => manager.insert(accountSchema, { name: 'undone' }),
      });
      const save = async (txn: Transaction) => (await enlist(txn, accounts)).save({ name: 'a' });
      await abortAfter(save);
      assert.deepEqual(await accounts.names(), ['undone']);
      await commit(save);
      assert.deepEqual(await accounts.names(), ['a', 'begun', 'committed', 'ending', 'undone']);

      await dataSource.query('DELETE FROM account');
      await commit((txn) => callInProcess(txn, synod, save));
      await waitUntil(() => accounts.existsBy({ name: 'committed' }));
      assert.deepEqual(await accounts.names(), ['a', 'begun', 'committed', 'ending']);
    });

    test('no scope opens in the transaction that `manager` follows, as with typeorm-transactional', async (t) => {
      const { dataSource } = await open(t);
      const root = dataSource.manager;
      const current = new AsyncLocalStorage<EntityManager>();
      Object.defineProperty(dataSource, 'manager', { get: () => current.getStore() ?? root });
      await assert.rejects(
        dataSource.transaction((manager) => current.run(manager, () => synod.transaction(ignore))),
        /inside a local transaction of TypeORM/,
      );
      await synod.transaction(ignore);
    });
  });

  test(`Kysely on ${database} keeps its plugins, and its transactions are savepoints`, async (t) => {
    const openPool = () =>
      database === 'postgres'
        ? withPg.register(new pg.Pool({ connectionString: url }), options)
        : withMysql.register(mysql.createPool(url), options);
    const pool = openPool();
    const dialect = 'pool' in pool ? new MysqlDialect({ pool: pool.pool }) : new PostgresDialect({ pool });
    const plain = new Kysely<{ stockItems: { itemId: number } }>({
      dialect,
      plugins: [new CamelCasePlugin()],
    });
    t.after(() => plain.destroy());
    await assert.rejects(withKysely.register(plain, openPool()), /register its pool/);
    const root = await withKysely.register(plain, pool);
    await root.schema.createTable('stockItems').addColumn('itemId', 'integer').execute();
    const insert = (db: typeof plain, itemId: number) =>
      db.insertInto('stockItems').values({ itemId }).execute();

    await assertRejected(() => root.transaction().execute((db) => insert(db, 1)), unenlisted);
    await assertRejected(
      async (txn) => (await txn.enlist(root)).transaction().setIsolationLevel('serializable'),
      /isolation/,
    );
    await commit(async (txn) => {
      const db = await txn.enlist(root);
      await db.transaction().execute((local) => insert(local, 2));
      await assert.rejects(
        db.transaction().execute((local) => insert(local, 3).then(fail)),
        /declined/,
      );
    });
    assert.deepEqual(await root.selectFrom('stockItems').selectAll().execute(), [{ itemId: 2 }]);
  });

  describe(`Sequelize on ${database}`, () => {
    const open = async (t: TestContext) => {
      const sequelize = withSequelize.register(new Sequelize(url, { logging: false }), options);
      t.after(() => sequelize.close());
      const Wallet = sequelize.define(
        'wallet',
        { name: { type: DataTypes.STRING, unique: true } },
        { version: true, paranoid: true },
      );
      await Wallet.sync({ force: true });
      const names = async () => (await Wallet.findAll({ order: ['name'] })).map((one) => one.get('name'));
      return { sequelize, Wallet, names };
    };

    test('what would leave the branch is rejected', async (t) => {
      const { sequelize, Wallet, names } = await open(t);
      const earlier = await outside(() => sequelize.transaction());
      await assertRejected(() => Wallet.create({ name: 'a' }, { transaction: earlier }), unenlisted);
      await earlier.commit();
      await assertRejected((txn) => Wallet.create({ name: 'a' }, { transaction: txn as never }), unenlisted);
      for (const option of ['isolationLevel', 'deferrable']) {
        await assertRejected(
          async (txn) =>
            sequelize.transaction({ transaction: await txn.enlist(sequelize), [option]: 'any' }, fail),
          new RegExp(option),
        );
      }
      await assertRejected(() => sequelize.transaction(async () => {}), unenlisted);
      await assertRejected(
        async (txn) => sequelize.transaction({ transaction: await txn.enlist(sequelize) }),
        /unmanaged/,
      );
      assert.deepEqual(await names(), []);
    });

    test("a callee's `afterCommit` sees its committed writes", async (t) => {
      const { sequelize, Wallet, names } = await open(t);
      const seen = Promise.withResolvers<unknown>();
      const work = async (txn: Transaction) => {
        const transaction = await txn.enlist(sequelize);
        await Wallet.create({ name: 'a' }, { transaction });
        transaction.afterCommit(() => seen.resolve(names()));
      };
      await commit((txn) => callInProcess(txn, synod, work));
      assert.deepEqual(await seen.promise, ['a']);
    });

    test('no scope opens in the transaction of `useCLS`, which is in the private `_cls`', async (t) => {
      const { sequelize } = await open(t);
      useCls(t);
      await assert.rejects(
        sequelize.transaction(() => synod.transaction(ignore)),
        /inside a local transaction of Sequelize/,
      );
      await sequelize.transaction(async (local) => local.afterCommit(() => commit(async () => {})));
    });

    test('an instance can be saved again after an abort, with its private `_previousDataValues`', async (t) => {
      const { sequelize, Wallet, names } = await open(t);
      const changed = await Wallet.create({ name: 'a' });
      const added = Wallet.build({ name: 'c' });
      const work = async (txn: Transaction) => {
        const transaction = await txn.enlist(sequelize);
        await changed.update({ name: 'b' }, { transaction });
        await added.save({ transaction });
      };
      await abortAfter(work);
      assert.equal(added.get('id'), null);
      assert.deepEqual(Object(changed.previous()).name, 'a');
      await commit(work);
      assert.deepEqual(await names(), ['b', 'c']);
    });

    test('a later `save` does not repeat an aborted `destroy`', async (t) => {
      const { sequelize, Wallet, names } = await open(t);
      const wallet = await Wallet.create({ name: 'a' });
      await abortAfter(async (txn) => wallet.destroy({ transaction: await txn.enlist(sequelize) }));
      await wallet.set('name', 'b').save();
      assert.deepEqual(await names(), ['b']);
    });

    test("`retry` does not hide a statement's error", async (t) => {
      const { sequelize } = await open(t);
      const retry = { max: 2, match: [/missing/] };
      await assert.rejects(
        synod.transaction(async (txn) =>
          sequelize.query('SELECT missing', { retry, transaction: await txn.enlist(sequelize) }),
        ),
        /missing/,
      );
    });

    test('`findOrCreate` can be prepared, and a savepoint takes its hooks with it', async (t) => {
      const { sequelize, Wallet, names } = await open(t);
      const announced: unknown[] = [];
      Wallet.afterCreate((wallet, { transaction }) =>
        transaction?.afterCommit(() => void announced.push(wallet.get('name'))),
      );
      await commit(async (txn) => {
        const transaction = await txn.enlist(sequelize);
        await Wallet.findOrCreate({ where: { name: 'a' }, transaction });
        const nested = sequelize.transaction({ transaction }, (local) =>
          Wallet.create({ name: 'b' }, { transaction: local }).then(fail),
        );
        await assert.rejects(nested, /declined/);
        assert.equal(announced.length, 0);
      });
      assert.deepEqual([await names(), announced], [['a'], ['a']]);
    });
  });
}
