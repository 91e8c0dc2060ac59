/** Runs the agent's scripts on a branch's connection, and decides whether that connection can be reused. */

import type { BranchConnection, Engine } from './database.ts';
import { DeadlineExceededError } from './errors.ts';

/** After this long, a connection that has not rolled back is closed instead. */
const rollbackTimeoutMs = 5_000;

export interface Scripts {
  database: string;
  /** In test mode, a branch is `local`, and its connection has begun an ordinary transaction. */
  engine: Engine | 'local';
  begin: string[];
  end: string[];
  receipt?: string;
  rollback?: string[];
  compound?: boolean;
}

export class ScriptRunner {
  readonly #connection: BranchConnection<object>;
  readonly #scripts: Scripts;
  /** Set during a script, and after one has failed. The connection may then lead to a former primary. */
  #mustDestroy = false;
  #hasEnded = false;

  constructor(connection: BranchConnection<object>, scripts: Scripts) {
    this.#connection = connection;
    this.#scripts = scripts;
  }

  async begin(): Promise<void> {
    const { engine, begin } = this.#scripts;
    await this.#run('run', engine === 'postgres' ? ['BEGIN', ...begin] : begin);
  }

  /** Runs the `end` script or its replacement. Returns the receipt, if it can be part of the same string. */
  async end(script = this.#scripts.end): Promise<string | undefined> {
    const query = this.#joinsStatements ? this.#scripts.receipt : undefined;
    const value = await this.#run('execute', query ? [...script, query] : script);
    this.#hasEnded = true;
    return query ? value : undefined;
  }

  /** Gives up the connection, and rolls the branch back unless it has ended. */
  async close({ isBusy }: { isBusy: boolean }): Promise<void> {
    let isReusable = !this.#mustDestroy;
    if (isReusable && this.#scripts.engine === 'mysql' && !this.#hasEnded) {
      isReusable = !isBusy && (await within(rollbackTimeoutMs, this.#rollBackXa()).catch(() => false));
    }
    if (isReusable) await this.#connection.close(!this.#hasEnded);
    else this.#connection.destroy();
  }

  get #joinsStatements(): boolean {
    return this.#scripts.compound || this.#connection.allowsMultiStatements;
  }

  async #rollBackXa(): Promise<boolean> {
    const [first, ...rest] = this.#scripts.rollback ?? [];
    if (!first) return false;
    // If the connection is lost, the rest fails too.
    await this.#connection.run(first).catch(() => {});
    await this.#run('run', rest);
    return true;
  }

  /** Runs a script, in one round trip if possible. Returns the value of its last row. */
  async #run(method: 'run' | 'execute', script: string[]): Promise<string | undefined> {
    let value: string | undefined;
    this.#mustDestroy = true;
    for (const sql of this.#join(script)) value = await this.#connection[method](sql);
    this.#mustDestroy = false;
    return value;
  }

  #join(script: string[]): string[] {
    if (script.length === 0 || !this.#joinsStatements) return script;
    const joined = script.join(';');
    return [this.#scripts.compound ? `BEGIN NOT ATOMIC ${joined}; END` : joined];
  }
}

/** Stops waiting for a script after `limitMs`. */
function within<T>(limitMs: number, running: Promise<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    const expire = () => reject(new DeadlineExceededError('the database did not respond in time'));
    const timer = setTimeout(expire, limitMs);
    void running.then(resolve, reject).then(() => clearTimeout(timer));
  });
}
