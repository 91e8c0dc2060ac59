/** The integration for Prisma, on PostgreSQL. */

import { UsageError } from './errors.ts';
import { type PublishOptions, publishStatement } from './publish.ts';
import { type Branch, currentScope, type EnlistOptions, type Scope } from './scope.ts';

interface RawClient {
  $executeRawUnsafe(sql: string, ...values: unknown[]): PromiseLike<unknown>;
}

/** A generated `PrismaClient`, whose transactions have the type `Tx`. */
export interface PrismaClient<Tx> {
  $transaction(
    work: (tx: Tx) => Promise<void>,
    options: { maxWait: number; timeout: number },
  ): Promise<unknown>;
}

/** What a query extension gets. Only the internal field shows where an operation will run. */
interface Operation {
  operation: string;
  args: unknown;
  query(args: unknown): Promise<unknown>;
  __internalParams?: { transaction?: { kind: string } };
}

const quotedOrComment = /'[^']*'|"[^"]*"|(\$[a-z_]*\$)[\s\S]*?\1|--.*|\/\*[\s\S]*?\*\//gi;
const endsTransaction = /(^|;)\s*(commit|abort|end|prepare\s+transaction|rollback(?!(\s+\w+)?\s+to\b))\b/i;

/** Returns the current scope's transaction of this client. Queries on the client itself are not part of it. */
export async function enlist<Tx extends RawClient>(
  prisma: PrismaClient<Tx>,
  options: EnlistOptions = {},
): Promise<Tx> {
  const scope = currentScope();
  if (!('$extends' in prisma)) {
    throw new UsageError(
      '`enlist` needs the root client: a branch cannot be prepared inside an outer (test) transaction',
    );
  }
  return scope.enlist(prisma, options, () => open(scope, prisma));
}

/** Publishes a message if the transaction commits. A body other than bytes or a string is sent as JSON. */
export async function publish(
  tx: RawClient,
  topic: string,
  body: unknown,
  options: PublishOptions = {},
): Promise<void> {
  const { sql, values } = publishStatement('postgres', topic, body, options);
  await tx.$executeRawUnsafe(sql, ...values);
}

async function open<Tx extends RawClient>(scope: Scope, prisma: PrismaClient<Tx>): Promise<Branch<Tx>> {
  const [opened, done] = [Promise.withResolvers<Tx>(), Promise.withResolvers<void>()];
  const keepOpen = (tx: Tx) => {
    opened.resolve(tx);
    return done.promise;
  };
  // The agent enforces the deadline. Prisma's own timeout must not come first.
  const limits = { maxWait: scope.remainingMs, timeout: 2 * scope.remainingMs + 5_000 };
  let ownSql: string | undefined;
  const begun: Promise<unknown>[] = [];
  const $allOperations = async (operation: Operation) => {
    if (rawSql(operation) !== ownSql) check(scope, operation);
    const result = Promise.resolve(operation.query(operation.args));
    begun.push(result);
    return result;
  };
  const extend = Reflect.get(prisma, '$extends') as (extension: object) => PrismaClient<Tx>;
  const closed = extend
    .call(prisma, { query: { $allOperations } })
    .$transaction(keepOpen, limits)
    .then(() => {}, opened.reject);
  const tx = await opened.promise;
  const run = async (script: string[]) => {
    ownSql = script.join(';');
    await tx.$executeRawUnsafe(ownSql);
  };
  return {
    engine: 'postgres',
    handle: tx,
    begin: run,
    async end(script) {
      // A nested write that was not awaited has several statements. None may commit on its own.
      await Promise.allSettled(begun);
      await run([...script, 'BEGIN READ ONLY']);
    },
    close() {
      done.reject(new Error('rolling back'));
      return closed;
    },
  };
}

/** Returns the text of a raw query, and otherwise an empty string. */
function rawSql({ operation, args }: Operation): string {
  const [sql] = operation.startsWith('$') ? [args].flat() : [''];
  return [Object(sql).strings ?? sql].flat().join(' ');
}

function check(scope: Scope, operation: Operation): void {
  scope.checkOpen();
  if (operation.__internalParams?.transaction?.kind !== 'itx') {
    throw new UsageError('an extension uses `$transaction([...])`, which would commit on its own');
  }
  // Prisma does not show the connection's state, so this cannot be detected afterwards.
  if (endsTransaction.test(rawSql(operation).replace(quotedOrComment, ' '))) {
    throw new UsageError('the work may not end its local transaction; use a nested `$transaction`');
  }
}
