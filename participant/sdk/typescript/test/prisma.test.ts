import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { appendFileSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import { PrismaPg } from '@prisma/adapter-pg';
import { Pool } from 'pg';
import { outside, type Transaction, UsageError } from 'synod-sdk';
import { register as registerPool } from 'synod-sdk/pg';
import { register } from 'synod-sdk/prisma';
import { startDevAgent } from 'synod-sdk/testing';
import { PrismaClient } from './generated/client.ts';
import { postgres } from './support.ts';

const { url, synod } = postgres;

test("Prisma migrates before and after the agent's first start", async (t) => {
  const server = new Pool({ connectionString: postgres.url });
  await server.query('CREATE DATABASE migrations').finally(() => server.end());
  const url = new URL('migrations', postgres.url).href;
  const cwd = mkdtempSync(join(tmpdir(), 'prisma-'));
  t.after(() => rmSync(cwd, { recursive: true }));
  writeFileSync(join(cwd, 'prisma.config.mjs'), `export default ${JSON.stringify({ datasource: { url } })}`);
  writeFileSync(join(cwd, 'schema.prisma'), 'datasource db {\n  provider = "postgresql"\n}\n');
  // It fails if it finds a table that no migration has created.
  const migrate = (name: string) => {
    appendFileSync(join(cwd, 'schema.prisma'), `model ${name} {\n  id Int @id\n}\n`);
    execFileSync(
      join(import.meta.dirname, '../node_modules/.bin/prisma'),
      ['migrate', 'dev', '--name', name],
      {
        cwd,
      },
    );
    const directory = readdirSync(join(cwd, 'migrations')).find((entry) => entry.endsWith(name)) ?? '';
    const sql = readFileSync(join(cwd, 'migrations', directory, 'migration.sql'), 'utf8');
    assert.deepEqual(sql.match(/^(CREATE|ALTER|DROP) .*/gm), [`CREATE TABLE "${name}" (`]);
  };
  migrate('before');
  t.after((await startDevAgent(url)).stop);
  migrate('after');
});

test('a client that does not use the registered pool is rejected', async (t) => {
  const pool = registerPool(new Pool({ connectionString: url }));
  const separate = new PrismaClient({ adapter: new PrismaPg({ connectionString: url }) });
  t.after(() => separate.$disconnect());
  await assert.rejects(register(separate, pool), /does not use the registered pool/);
  const transactionOptions = { isolationLevel: 'Serializable' } as const;
  await assert.rejects(
    register(new PrismaClient({ adapter: new PrismaPg(pool), transactionOptions }), pool),
    /isolationLevel/,
  );
});

test('nothing that Prisma does in a transaction survives its abort', async (t) => {
  const pool = registerPool(new Pool({ connectionString: url }));
  t.after(() => pool.end());
  const prisma = await register(new PrismaClient({ adapter: new PrismaPg(pool) }), pool);
  await prisma.$executeRaw`CREATE TABLE ledger (id TEXT)`;
  const row = { data: { id: 'a' } };
  // Prisma's recipe for row-level security.
  const extended = prisma.$extends({
    query: {
      ledger: {
        create: async ({ args, query }) =>
          (await prisma.$transaction([prisma.$executeRaw`SELECT 1`, query(args)]))[1],
      },
    },
  });
  await assert.rejects(
    synod.transaction((txn) => txn.enlist(extended as never)),
    /this PrismaClient is not registered/,
  );
  const batching = await register(extended, pool);
  const mistakes: ((txn: Transaction) => Promise<unknown>)[] = [
    () => prisma.ledger.create(row),
    () => prisma.$transaction((tx) => tx.ledger.create(row)),
    async (txn) => (await txn.enlist(batching)).ledger.create(row),
    async (txn) => (await txn.enlist(prisma)).$transaction([prisma.ledger.create(row)]),
    async (txn) => (await txn.enlist(prisma)).$transaction((nested) => nested.$executeRaw`/* a */ COMMIT`),
    async (txn) => void (await txn.enlist(prisma)).ledger.create(row).catch(() => {}),
  ];
  for (const work of mistakes) await assert.rejects(synod.transaction(work), UsageError, String(work));
  for (const isRoot of [false, true]) {
    const batch = async (txn: Transaction) => {
      const tx = await txn.enlist(prisma);
      await (isRoot ? prisma : tx).$transaction([tx.ledger.create(row), tx.ledger.create(row)]);
      throw new Error('failed');
    };
    await assert.rejects(synod.transaction(batch), /failed/);
  }
  await synod.transaction(async (txn) => {
    const tx = await txn.enlist(prisma);
    await tx.$executeRaw`DO $$ BEGIN PERFORM 1; END; $$`;
    await tx.$transaction((nested) => nested.$executeRaw`INSERT INTO ledger VALUES ('; commit')`);
    await assert.rejects(tx.$transaction([tx.ledger.create(row), tx.$executeRaw`SELECT 1 / 0`]), /division/);
    // The pool's own handle is the same branch.
    assert.equal((await (await txn.enlist(pool)).query('SELECT FROM ledger')).rowCount, 1);
  });
  await postgres.waitForPhaseTwo();
  assert.deepEqual(await prisma.ledger.findMany(), [{ id: '; commit' }]);
});

test('Prisma sends the requests of one tick each in its own context', async (t) => {
  const pool = registerPool(new Pool({ connectionString: url }));
  t.after(() => pool.end());
  const prisma = await register(new PrismaClient({ adapter: new PrismaPg(pool) }), pool);
  await pool.query('DROP TABLE IF EXISTS ledger; CREATE TABLE ledger (id TEXT)');
  const row = { data: { id: 'a' } };
  const query = { where: { id: 'a' } };
  const readOutside = () => outside(() => prisma.ledger.findUnique(query));

  await t.test('an enlisted read and an outside one both succeed', async () => {
    await synod.transaction(async (txn) => {
      const tx = await txn.enlist(prisma);
      await Promise.all([tx.ledger.findUnique(query), readOutside()]);
    });
  });

  await t.test('an unenlisted write does not pass as outside work', async () => {
    const work = () => Promise.all([readOutside(), prisma.$transaction([prisma.ledger.create(row)])]);
    await assert.rejects(synod.transaction(work), UsageError);
    assert.equal(await prisma.ledger.count(), 0);
  });

  await t.test("other code's write does not pass as part of a savepoint", async () => {
    const work = async (txn: Transaction) => {
      const tx = await txn.enlist(prisma);
      const begun = Promise.withResolvers<void>();
      const other = begun.promise.then(() => tx.ledger.create(row));
      const local = tx.$transaction(async (nested) => {
        const own = nested.ledger.create(row).then();
        begun.resolve();
        await Promise.all([own, other]);
        throw new Error('declined');
      });
      await local.catch(() => {});
    };
    await assert.rejects(synod.transaction(work), /would undo/);
  });
});
