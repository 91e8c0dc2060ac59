/** `npm run test:applications`. Each application is a project of its own, with other versions of the libraries. */

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { cpSync, existsSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import '../support.ts';

function testApplication(name: string): void {
  const cwd = join(import.meta.dirname, name);
  // With this variable, a nested `node --test` would run nothing.
  const env = { ...process.env, NODE_TEST_CONTEXT: undefined };
  const npm = (...args: string[]) => {
    const { status, stdout, stderr } = spawnSync('npm', args, { cwd, env, encoding: 'utf8' });
    assert.equal(status, 0, stdout + stderr);
  };

  const lock = readFileSync(join(cwd, 'package-lock.json'));
  const installedLock = join(cwd, 'node_modules/.installed');
  if (!existsSync(installedLock) || !lock.equals(readFileSync(installedLock))) {
    npm('ci', '--ignore-scripts', '--prefer-offline', '--no-audit');
    writeFileSync(installedLock, lock);
  }
  // Through a link, the SDK would import its own versions of the libraries.
  const sdk = join(cwd, 'node_modules/synod-sdk');
  rmSync(sdk, { recursive: true, force: true });
  for (const file of ['package.json', 'dist']) {
    cpSync(join(import.meta.dirname, '../..', file), join(sdk, file), { recursive: true });
  }
  npm('test');
}

test('a CommonJS application with NestJS passes its Jest tests', () => testApplication('nest'));

test('a bundled application with Next.js passes its tests', () => testApplication('next'));
