import type { ServerResponse } from 'node:http';
import {
  Controller,
  type INestApplication,
  Inject,
  Injectable,
  Post,
  ServiceUnavailableException,
  UseFilters,
  UseInterceptors,
} from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { map } from 'rxjs';
import { AbortedError, RetryableError, Synod, type Transaction } from 'synod-sdk';
import { Join, SynodModule, Txn } from 'synod-sdk/nest';
import { type DevAgent, startDevAgent } from 'synod-sdk/testing';
import { DataSource } from 'typeorm';
import type { InventoryService } from './app';

@Controller()
class Mistakes {
  constructor(@Inject('inventory') private readonly inventory: InventoryService) {}

  @Post('unmarked')
  unmarked() {
    return this.inventory.reserve('unmarked');
  }

  @Post('unenlisted')
  @Join()
  unenlisted() {
    return this.inventory.reserve('unenlisted');
  }

  @Post('hidden-error')
  @Join()
  @UseFilters({ catch: (_error, host) => host.switchToHttp().getResponse().status(200).end() })
  async hiddenError(@Txn() txn: Transaction) {
    await this.inventory.reserve('hidden-error', txn);
    throw new Error('declined');
  }

  @Post('unavailable')
  @Join()
  unavailable() {
    throw new ServiceUnavailableException();
  }
}

@Controller()
@UseInterceptors({ intercept: (_context, next) => next.handle().pipe(map(() => JSON.parse(''))) })
@UseFilters({ catch: (_error, host) => host.switchToHttp().getResponse().status(200).end() })
class FailingSerializer {
  constructor(@Inject('inventory') private readonly inventory: InventoryService) {}

  @Post('late-error')
  @Join()
  lateError(@Txn() txn: Transaction) {
    return this.inventory.reserve('late-error', txn);
  }
}

let agent: DevAgent;
let app: INestApplication;

beforeAll(async () => {
  // With a cluster of its own, this also tests `startDevAgent` under Jest.
  delete process.env.DATABASE_URL;
  agent = await startDevAgent();
  const shop = await import('./app');
  const module = await Test.createTestingModule({
    imports: [shop.AppModule, shop.ShopModule],
    controllers: [Mistakes, FailingSerializer],
    providers: [{ provide: 'inventory', useExisting: shop.InventoryService }],
  }).compile();
  app = module.createNestApplication({ logger: false });
  // Like a guard that loads the user, this uses the pool before a route joins.
  app.useGlobalGuards({
    canActivate: () =>
      app
        .get(DataSource)
        .query('SELECT')
        .then(() => true),
  });
  app.use('/mounted', (_request: unknown, response: ServerResponse, next: (error: unknown) => void) => {
    app
      .get<InventoryService>('inventory')
      .reserve('mounted')
      .then(() => response.end(), next);
  });
  await app.listen(0, '127.0.0.1');
  process.env.INVENTORY_URL = await app.getUrl();
});

afterAll(async () => {
  await app?.close();
  await agent.stop();
});

async function items(table: string): Promise<string[]> {
  const db = app.get(DataSource);
  while ((await db.query('SELECT FROM pg_prepared_xacts')).length > 0)
    await db.query('SELECT pg_sleep(0.02)');
  return (await db.query<{ item: string }[]>(`SELECT item FROM "${table}"`)).map(({ item }) => item);
}

function call(route: string) {
  return app.get(Synod).transaction(async (txn) => {
    const response = await txn.fetch(`${process.env.INVENTORY_URL}/${route}`, { method: 'POST' });
    if (!response.ok) throw new Error(await response.text());
  });
}

test('an order commits with its reservation, or not at all', async () => {
  const place = () => fetch(`${process.env.INVENTORY_URL}/orders/bolt`, { method: 'POST' });
  expect(await (await place()).json()).toEqual({ id: 1, item: 'bolt' });
  expect(await items('reservation')).toEqual(['bolt']);
  expect((await place()).ok).toBe(false);
  await expect(call('reservations/bolt')).rejects.toThrow(/sold out.*409/);
  expect(await items('order')).toEqual(['bolt']);
});

test('no mistake in a route commits', async () => {
  const before = await items('reservation');
  await expect(call('unmarked')).rejects.toThrow(/Mistakes.unmarked does not join.*@Join/);
  await expect(call('mounted')).rejects.toThrow(/has not joined/);
  await expect(call('unenlisted')).rejects.toThrow(/enlist.*outside/);
  await expect(call('hidden-error')).rejects.toThrow(AbortedError);
  await expect(call('late-error')).rejects.toThrow(AbortedError);
  await expect(call('unavailable')).rejects.toThrow(RetryableError);
  expect(await items('reservation')).toEqual(before);
});

test("@Join() fails at startup on a method without Nest's private metadata `path`", async () => {
  @Injectable()
  class Service {
    @Join()
    reserve() {}
  }
  const module = await Test.createTestingModule({
    imports: [SynodModule.forRoot()],
    providers: [Service],
  }).compile();
  await expect(module.init()).rejects.toThrow(/no effect on Service.reserve/);
});

test('@Join() fails at startup without SynodModule', async () => {
  const providers = [{ provide: 'inventory', useValue: {} }];
  await expect(Test.createTestingModule({ controllers: [Mistakes], providers }).compile()).rejects.toThrow(
    /Synod/,
  );
});
