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

const readingCommand = /^[\s(]*(?:select|with|values|table|show|set(?!\s+statement\b)|explain|$)/;
const rowLock = /\bfor\s+(?:no\s+key\s+)?update\b/g;
const writingKeyword = /\b(?:insert|update|delete|merge|into)\b/;

/** MySQL and MariaDB run the text of such a comment. */
const executableComment = /^\/\*m?!/i;

/** A name before a parenthesis. After `AS`, it is an alias with its columns, or a type. */
const call =
  /(?<alias>\bas\s+)?(?<![\p{L}\w$])(?:(?<schema>[\p{L}\w$]+)\s*\.\s*)?(?<name>[\p{L}\w$]+)\s*\(/gu;

/** The keywords, types and built-in functions that change no rows, from `participant/sdk/statements.json`. */
export const readingCalls = new Set(
  `abs against age all and any array array_agg array_length array_position array_to_string as avg between
  bool_and bool_or by cardinality cast ceil char char_length clock_timestamp coalesce concat concat_ws
  connection_id convert convert_tz count curdate currval curtime database date date_add date_format
  date_part date_sub date_trunc datediff decimal decode dense_rank distinct else encode except exists
  explain extract filter first_value floor format found_rows from from_unixtime generate_series get_lock
  greatest group group_concat hashtext having hex if ifnull ilike in index intersect join lag last_insert_id
  lastval lateral lead least left length like limit lower make_date make_interval match materialized max md5
  min mod nextval not now nullif numeric offset on or over position power rand random rank release_lock
  replace right round row row_count row_number row_to_json select set set_config sha2 sha256 sleep some
  split_part sqrt string_agg string_to_array substr substring sum sysdate then timestamp timestampdiff
  timezone trim trunc union unix_timestamp unnest upper using values varchar version when where`.split(/\s+/),
);

export const readingPrefixes = [
  'current_',
  'gen_random_',
  'json_',
  'jsonb_',
  'pg_',
  'regexp_',
  'st_',
  'to_',
  'txid_',
  'utc_',
  'uuid',
];

/** Returns false only if `sql` certainly changes no data. A query that calls an unknown function may write. */
export function mayWrite(engine: Engine, sql: string): boolean {
  const skipped = quotedOrComment[dialectOf(engine)];
  if (sql.match(skipped)?.some((text) => executableComment.test(text))) return true;
  const isComment = (text: string) => /^[-#/]/.test(text);
  const code = sql
    .replace(skipped, (text) => (isComment(text) ? ' ' : ' quoted '))
    .toLowerCase()
    .replace(rowLock, ' ');
  if (writingKeyword.test(code) || !code.split(';').every((part) => readingCommand.test(part))) return true;
  return [...code.matchAll(call)].some(({ groups = {} }) => !groups.alias && !onlyReads(groups));
}

function onlyReads({ schema = 'pg_catalog', name = '' }): boolean {
  if (schema !== 'pg_catalog') return false;
  return readingCalls.has(name) || readingPrefixes.some((prefix) => name.startsWith(prefix));
}

function dialectOf(engine: Engine): 'postgres' | 'mysql' {
  return engine === 'sqlite' ? 'postgres' : engine;
}
