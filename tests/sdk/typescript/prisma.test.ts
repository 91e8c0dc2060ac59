/** `DATABASE_URL` names an empty PostgreSQL database. */

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { appendFileSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import { PrismaPg } from '@prisma/adapter-pg';
import { Synod, UsageError } from 'synod-sdk';
import { enlist } from 'synod-sdk/prisma';
import { startDevAgent } from 'synod-sdk/testing';
import { PrismaClient } from './generated/client.ts';

const url = process.env.DATABASE_URL ?? '';

test("Prisma migrates before and after the agent's first start", async (t) => {
  const cwd = mkdtempSync(join(tmpdir(), 'prisma-'));
  t.after(() => rmSync(cwd, { recursive: true }));
  writeFileSync(join(cwd, 'prisma.config.mjs'), `export default ${JSON.stringify({ datasource: { url } })}`);
  writeFileSync(join(cwd, 'schema.prisma'), 'datasource db {\n  provider = "postgresql"\n}\n');
  // It fails if it finds a table that no migration has created.
  const migrate = (name: string) => {
    appendFileSync(join(cwd, 'schema.prisma'), `model ${name} {\n  id Int @id\n}\n`);
    execFileSync(join(import.meta.dirname, 'node_modules/.bin/prisma'), ['migrate', 'dev', '--name', name], { cwd });
    const directory = readdirSync(join(cwd, 'migrations')).find((entry) => entry.endsWith(name)) ?? '';
    const sql = readFileSync(join(cwd, 'migrations', directory, 'migration.sql'), 'utf8');
    assert.deepEqual(sql.match(/^(CREATE|ALTER|DROP) .*/gm), [`CREATE TABLE "${name}" (`]);
  };
  migrate('before');
  t.after((await startDevAgent(url)).stop);
  migrate('after');
});

test('nothing that Prisma does in a transaction survives its abort', async (t) => {
  t.after((await startDevAgent(url)).stop);
  const [synod, prisma] = [new Synod(), new PrismaClient({ adapter: new PrismaPg({ connectionString: url }) })];
  t.after(() => prisma.$disconnect());
  await prisma.$executeRaw`CREATE TABLE ledger (id TEXT)`;
  const row = { data: { id: 'a' } };
  // Prisma's recipe for row-level security.
  const batching = prisma.$extends({
    query: { ledger: { create: async ({ args, query }) => (await prisma.$transaction([prisma.$executeRaw`SELECT 1`, query(args)]))[1] } },
  });
  for (const work of [
    async () => (await enlist(batching)).ledger.create(row),
    () => enlist(prisma).then((tx) => tx.$transaction((nested) => nested.$executeRaw`/* a */ COMMIT`)),
  ]) {
    await assert.rejects(synod.transaction<unknown>(work), UsageError);
  }
  for (const isRoot of [false, true]) {
    const batch = async () => {
      const tx = await enlist(prisma);
      await (isRoot ? prisma : tx).$transaction([tx.ledger.create(row), tx.ledger.create(row)]);
      throw new Error('failed');
    };
    await assert.rejects(synod.transaction(batch), /failed/);
  }
  await synod.transaction(async () => {
    const tx = await enlist(prisma);
    await tx.$executeRaw`DO $$ BEGIN PERFORM 1; END; $$`;
    await tx.$transaction((nested) => nested.$executeRaw`INSERT INTO ledger VALUES ('; commit')`);
  });
  assert.deepEqual(await prisma.ledger.findMany(), [{ id: '; commit' }]);
});
