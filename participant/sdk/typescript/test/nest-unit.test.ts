/** The guide's setup for the unit tests of a NestJS application. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { Dependencies } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { Synod } from 'synod-sdk';
import { SynodModule } from 'synod-sdk/nest';
import { startTestMode } from 'synod-sdk/testing';

startTestMode();
const create = Test.createTestingModule.bind(Test);
Test.createTestingModule = (module) =>
  create({ ...module, imports: [SynodModule.forRoot(), ...(module.imports ?? [])] });

class OrderService {
  readonly #synod: Synod;

  constructor(synod: Synod) {
    this.#synod = synod;
  }

  async place(): Promise<string> {
    return (await this.#synod.transaction(() => 'placed')).value;
  }
}
Dependencies(Synod)(OrderService);

test('a testing module that lists only a service provides its client', async (t) => {
  const module = await Test.createTestingModule({ providers: [OrderService] }).compile();
  t.after(() => module.close());
  assert.equal(await module.get(OrderService).place(), 'placed');
});
