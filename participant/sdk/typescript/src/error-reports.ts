/**
 * Describes the application's errors to the agent. A database's message can quote a statement's parameters, which operators
 * must not see, so it is told apart from the application's own words.
 */

import {
  causeOf,
  type DriverError,
  HungHandlerError,
  InDoubtError,
  maxCauseDepth,
  PermanentError,
  RetryableError,
  SynodError,
  UsageError,
} from './errors.ts';

/** What Node.js and the supported libraries report for a broken connection or an exhausted pool. */
const outageCodes =
  /^(ECONN(REFUSED|RESET)|EPIPE|ETIMEDOUT|EAI_AGAIN|E(HOST|NET)UNREACH|UND_ERR_SOCKET|PROTOCOL_CONNECTION_LOST|P10(01|17)|P20(24|34))$/;
const outageMessages =
  /^(Connection terminated|Client has encountered a connection error|Can't add new command|timeout exceeded when trying|stream has been aborted)/;
const outageNames = /^SequelizeConnection(AcquireTimeout|TimedOut)Error$/;

/** Prisma's messages begin with this, and quote the application's source code. */
const prismaPreamble = /\s*Invalid `.*` invocation/;

/** Limits the memory of a scope whose work ignores many errors. */
const maxRemembered = 64;

/** An error in a request to the agent, such as the field `error` of `end`. */
export interface ReportedError {
  message: string;
  code?: string;
  retryable?: boolean;
  overloaded?: boolean;
  permanent?: boolean;
  misuse?: boolean;
  in_doubt?: boolean;
  unsent?: boolean;
  enlist_timeout_ms?: number;
}

/** The errors of a scope's statements, whose text the application may copy into its own. */
export class ErrorReporter {
  /** The latest first. */
  readonly #seen: DriverError[] = [];

  remember(error: unknown): void {
    if (!databaseCode(Object(error))) return;
    this.#seen.unshift(Object(error));
    this.#seen.splice(maxRemembered);
  }

  /** Returns an error as the agent takes it. The agent classifies a database's codes. */
  describe(error: unknown) {
    const described = {
      message: summaryOf(textOf(error)),
      permanent: error instanceof PermanentError,
      misuse: chainOf(error).some((cause) => cause instanceof UsageError),
      in_doubt: chainOf(error).some((cause) => cause instanceof InDoubtError),
    };
    if (error instanceof HungHandlerError) return { ...described, timed_out: true };
    let retryable = false;
    let unsent = false;
    for (const cause of chainOf(error)) {
      if (cause instanceof RetryableError && cause.reason === 'overload') {
        return { ...described, retryable: true, overloaded: true };
      }
      if (cause instanceof SynodError) {
        retryable = cause instanceof RetryableError;
        unsent = false;
        break;
      }
      if (databaseCode(cause)) return { ...described, retryable, ...this.#databaseFields(error, cause) };
      retryable ||= outageCodes.test(String(cause.code)) || outageMessages.test(String(cause.message));
      retryable ||= outageNames.test(String(cause.name));
      unsent ||= cause.code === 'ECONNREFUSED';
    }
    const copied = this.#seen.find((seen) => quotesOf(seen).some((quote) => textOf(error).includes(quote)));
    return { ...described, retryable, unsent, ...(copied && this.#databaseFields(error, copied)) };
  }

  #databaseFields(error: unknown, source: DriverError) {
    return { code: String(databaseCode(source)), ...namesIn(source), own_message: this.#ownMessage(error) };
  }

  /** Returns the application's words around a database's error, up to their first quote of it. */
  #ownMessage(error: unknown): string | undefined {
    const chain = chainOf(error);
    const [own] = chain;
    if (!own || isOfLibrary(own)) return undefined;
    const text = textOf(own);
    const sources = [...chain.filter(isOfLibrary), ...this.#seen];
    const quotes = sources.flatMap((source) => [...quotesOf(source), firstLineOf(String(source))]);
    const starts = [text.search(prismaPreamble), ...quotes.map((quote) => text.indexOf(quote))];
    const end = Math.min(...starts.filter((start) => start >= 0));
    return summaryOf(text.slice(0, end)).replace(/[:\s]+$/, '') || undefined;
  }
}

function chainOf(error: unknown): DriverError[] {
  const chain: DriverError[] = [];
  for (let cause = error as DriverError | undefined; cause; cause = causeOf(cause)) {
    if (chain.push(cause) === maxCauseDepth) break;
  }
  return chain;
}

/** Whether this is the error of a driver, TypeORM, Sequelize, Prisma or Drizzle. */
function isOfLibrary(error: DriverError): boolean {
  const isOfDrizzle = 'query' in Object(error) && 'params' in Object(error);
  const isOfPrisma = /^(PrismaClient|DriverAdapterError)/.test(String(error.name));
  return Boolean(databaseCode(error) || error.driverError || error.original) || isOfDrizzle || isOfPrisma;
}

/** Returns the texts by which a copy of the error is recognized, also in JSON. */
function quotesOf({ message, detail }: DriverError): string[] {
  const lines = [message, detail].map((text) => firstLineOf(String(text ?? ''))).filter(Boolean);
  return lines.flatMap((line) => [line, JSON.stringify(line).slice(1, -1)]);
}

function textOf(error: unknown): string {
  return error instanceof SynodError ? error.message : String(error);
}

function firstLineOf(text: string): string {
  return text.trim().split('\n')[0] ?? '';
}

/** The other lines hold SQL parameters or source code, which operators must not see. */
function summaryOf(text: string): string {
  const lines = text.trim().split('\n');
  const summary = lines.at(lines[0]?.startsWith('PrismaClientKnownRequestError') ? -1 : 0) ?? '';
  return summary.slice(0, 500).toWellFormed();
}

/** Returns mysql2's error number, or the SQLSTATE as pg or Prisma reports it. */
function databaseCode(error: DriverError): unknown {
  if (error.sqlState) return error.errno;
  return error.severity ? (error.code ?? error.originalCode) : error.originalCode;
}

/** Returns the table and the constraint of a database's error. mysql2 reports neither. */
function namesIn({ table, constraint }: DriverError): { table?: string; constraint?: string } {
  return {
    table: typeof table === 'string' ? table : undefined,
    constraint: typeof constraint === 'string' ? constraint : constraint?.index,
  };
}
