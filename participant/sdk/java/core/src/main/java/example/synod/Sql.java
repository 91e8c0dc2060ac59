package example.synod;

import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** Classifies the application's SQL by its keywords. */
final class Sql {
    /** With other words after it, BEGIN starts a compound statement. */
    private static final Pattern BEGINS_TRANSACTION = Pattern.compile(
            "\\s*(BEGIN\\s*($|;|WORK|TRANSACTION|ISOLATION|READ)|START\\s+TRANSACTION"
                    + "|(ROLLBACK|ABORT)\\s+(WORK\\s+|TRANSACTION\\s+)?AND\\s+CHAIN)",
            Pattern.CASE_INSENSITIVE);

    private static final Pattern ENDS_TRANSACTION = Pattern.compile(
            "\\s*(COMMIT\\b|(END|ROLLBACK|ABORT)(\\s+(WORK|TRANSACTION))?\\s*($|;))", Pattern.CASE_INSENSITIVE);

    private static final Pattern QUOTED_OR_COMMENT = Pattern.compile(
            "(?<quoted>'[^']*+'|\"[^\"]*+\"|`[^`]*+`)|--\\s[^\\n]*+|/\\*(?<executable>M?!)?.*?\\*/", Pattern.DOTALL);
    private static final Pattern ROW_LOCK = Pattern.compile("\\bfor\\s+(no\\s+key\\s+)?update\\b");
    private static final Pattern READING_COMMAND = Pattern.compile(
            "[\\s(]*(select|with|values|table|show|set(?!\\s+statement\\b)|explain|savepoint|release|rollback|$)");
    private static final Pattern WRITING_KEYWORD = Pattern.compile("\\b(insert|update|delete|merge|into)\\b");
    /** A name before a parenthesis. After {@code AS}, it is an alias with its columns, or a type. */
    private static final Pattern CALL = Pattern.compile(
            "(?<alias>\\bas\\s++)?\\b(?:(?<schema>[\\w$]++)\\s*+\\.\\s*+)?(?<name>[\\w$]++)\\s*+\\(",
            Pattern.UNICODE_CHARACTER_CLASS);

    /** The keywords, types and built-in functions that change no rows, from {@code participant/sdk/statements.json}. */
    static final Set<String> READING_CALLS = Set.of("""
            abs against age all and any array array_agg array_length array_position array_to_string as avg between
            bool_and bool_or by cardinality cast ceil char char_length clock_timestamp coalesce concat concat_ws
            connection_id convert convert_tz count curdate currval curtime database date date_add date_format
            date_part date_sub date_trunc datediff decimal decode dense_rank distinct else encode except exists
            explain extract filter first_value floor format found_rows from from_unixtime generate_series get_lock
            greatest group group_concat hashtext having hex if ifnull ilike in index intersect join lag
            last_insert_id lastval lateral lead least left length like limit lower make_date make_interval match
            materialized max md5 min mod nextval not now nullif numeric offset on or over position power rand random
            rank release_lock replace right round row row_count row_number row_to_json select set set_config sha2
            sha256 sleep some split_part sqrt string_agg string_to_array substr substring sum sysdate then timestamp
            timestampdiff timezone trim trunc union unix_timestamp unnest upper using values varchar version when
            where""".split("\\s+"));

    static final List<String> READING_PREFIXES = List.of(
            "current_", "gen_random_", "json_", "jsonb_", "pg_", "regexp_", "st_", "to_", "txid_", "utc_", "uuid");

    private Sql() {}

    /** Returns whether the statement begins or ends a transaction. For most others, it reads only the first letters. */
    static boolean controlsTransaction(String sql) {
        boolean isOrdinary = sql.regionMatches(true, 0, "sel", 0, 3)
                || sql.regionMatches(true, 0, "ins", 0, 3)
                || sql.regionMatches(true, 0, "upd", 0, 3);
        return !isOrdinary && (beginsTransaction(sql) || endsTransaction(sql));
    }

    static boolean beginsTransaction(String sql) {
        return BEGINS_TRANSACTION.matcher(sql).lookingAt();
    }

    static boolean endsTransaction(String sql) {
        return ENDS_TRANSACTION.matcher(sql).lookingAt();
    }

    /**
     * Returns false only if the statement certainly changes no data. A query that calls an unknown function may write.
     *
     * @param sql null if it is not known, as for a batch
     */
    static boolean mayWrite(String sql) {
        if (sql == null) return true;
        Matcher skipped = QUOTED_OR_COMMENT.matcher(sql);
        StringBuilder stripped = new StringBuilder();
        while (skipped.find()) {
            if (skipped.group("executable") != null) return true;
            skipped.appendReplacement(stripped, skipped.group("quoted") == null ? " " : " quoted ");
        }
        String code = skipped.appendTail(stripped).toString();
        code = ROW_LOCK.matcher(code.toLowerCase(Locale.ROOT)).replaceAll(" ");
        boolean isQuery = Stream.of(code.split(";"))
                .allMatch(part -> READING_COMMAND.matcher(part).lookingAt());
        if (!isQuery || WRITING_KEYWORD.matcher(code).find()) return true;
        Matcher call = CALL.matcher(code);
        while (call.find()) {
            if (call.group("alias") == null && !onlyReads(call.group("schema"), call.group("name"))) return true;
        }
        return false;
    }

    private static boolean onlyReads(String schema, String function) {
        if (schema != null && !schema.equals("pg_catalog")) return false;
        return READING_CALLS.contains(function) || READING_PREFIXES.stream().anyMatch(function::startsWith);
    }
}
