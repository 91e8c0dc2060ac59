/** Statements are classified as in every other SDK. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { mayWrite, readingCalls, readingPrefixes } from '../src/sql.ts';
import shared from './statements.json' with { type: 'json' };

for (const engine of ['postgres', 'mysql'] as const) {
  test(`the shared cases are classified on ${engine}`, () => {
    const writes = (sql: string) => mayWrite(engine, sql);
    assert.deepEqual([...shared.reads, ...shared.may_write].filter(writes), shared.may_write);
  });
}

test('the lists equal the shared ones', () => {
  assert.deepEqual([...readingCalls], shared.reading_calls);
  assert.deepEqual(readingPrefixes, shared.reading_prefixes);
});
