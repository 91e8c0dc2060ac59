/** Classifies the application's SQL by its keywords. */

import type { Engine } from './database.ts';

const quotedOrComment = {
  postgres:
    /\be'[^'\\]*(?:(?:\\.|'')[^'\\]*)*'|'[^']*'|"[^"]*"|(\$(?:[a-z_]\w*)?\$).*?\1|--[^\n]*|\/\*.*?\*\//gis,
  mysql: /'[^'\\]*(?:\\.[^'\\]*)*'|"[^"\\]*(?:\\.[^"\\]*)*"|`[^`]*`|(?:--\s|#)[^\n]*|\/\*.*?\*\//gs,
};

const transactionControl = {
  postgres:
    /(?:^|;)\s*(begin|(?:start|prepare)\s+transaction|commit|end|rollback|abort|savepoint|release)\b/i,
  // With other words after it, BEGIN starts a compound statement.
  mysql: /(?:^|;)\s*(begin(?=\s*(?:work|;|$))|start\s+transaction|commit|rollback|savepoint|release|xa)\b/i,
};

/**
 * Returns the first command in `sql` that begins or ends a transaction or a savepoint. Such SQL does not show which code
 * the following statements belong to, so a rollback could undo the writes of a concurrent promise.
 */
export function findTransactionControl(engine: Engine, sql: string): string | undefined {
  const dialect = dialectOf(engine);
  return transactionControl[dialect].exec(sql.replace(quotedOrComment[dialect], ' '))?.[1]?.toUpperCase();
}

const readingCommand = /^[\s(]*(?:select|with|values|table|show|set|$)/;
const rowLock = /\bfor\s+(?:no\s+key\s+)?update\b/g;
const writingKeyword = /\b(?:insert|update|delete|merge|into)\b/;

/** The keywords, types and built-in functions that precede a parenthesis in ordinary queries. */
const readingCalls = new Set(
  `select from join on using where and or not in exists any all some as by having over filter values distinct union except
  intersect lateral when then else between like limit offset row array cast convert char varchar decimal numeric count sum min
  max avg coalesce nullif ifnull if greatest least abs round floor ceil lower upper length trim concat substring now date
  date_trunc extract unnest row_number rank array_agg string_agg group_concat json_agg jsonb_agg json_build_object
  jsonb_build_object json_build_array row_to_json to_json to_jsonb json_extract`.split(/\s+/),
);

/** Returns false only if `sql` certainly changes no data. A query that calls an unknown function may write. */
export function mayWrite(engine: Engine, sql: string): boolean {
  const isComment = (text: string) => /^[-#/]/.test(text);
  const code = sql
    .replace(quotedOrComment[dialectOf(engine)], (text) => (isComment(text) ? ' ' : ' quoted '))
    .toLowerCase()
    .replace(rowLock, ' ');
  if (writingKeyword.test(code) || !code.split(';').every((part) => readingCommand.test(part))) return true;
  return [...code.matchAll(/(\w+)\s*\(/g)].some(([, name = '']) => !readingCalls.has(name));
}

function dialectOf(engine: Engine): 'postgres' | 'mysql' {
  return engine === 'sqlite' ? 'postgres' : engine;
}
