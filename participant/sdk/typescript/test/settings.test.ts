/** Addresses and variables are read as in every other SDK. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { parseAddresses, variable } from '../src/settings.ts';
import shared from './addresses.json' with { type: 'json' };

test('the shared addresses are accepted', () => {
  for (const [list, expected] of Object.entries(shared.accepted)) {
    const found = parseAddresses(list, 'SYNOD_AGENT').map((address) => Object.values(address).join(' '));
    assert.deepEqual(found, expected);
  }
});

test('the shared mistakes are named without the token', () => {
  for (const [list, problem] of Object.entries(shared.rejected)) {
    const isNamed = ({ message }: Error) =>
      message.includes(`SYNOD_AGENT ${problem}`) && !message.includes('secret');
    assert.throws(() => parseAddresses(list, 'SYNOD_AGENT'), isNamed, list);
  }
});

test('the first variable of an env file from Windows is read', () => {
  process.env.SYNOD_AGENT = '';
  assert.equal(variable('SYNOD_AGENT'), undefined);
  process.env['\ufeffSYNOD_AGENT'] = 'tls://agent:7404\r';
  assert.equal(variable('SYNOD_AGENT'), 'tls://agent:7404');
});
