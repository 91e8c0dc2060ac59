package example.synod;

import java.util.Locale;
import java.util.Set;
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

    private static final Pattern QUOTED = Pattern.compile("'[^']*+'|\"[^\"]*+\"|`[^`]*+`");
    private static final Pattern COMMENT = Pattern.compile("--\\s[^\\n]*+|/\\*.*?\\*/", Pattern.DOTALL);
    private static final Pattern ROW_LOCK = Pattern.compile("\\bfor\\s+(no\\s+key\\s+)?update\\b");
    private static final Pattern READING_COMMAND =
            Pattern.compile("[\\s(]*(select|with|values|table|show|set|savepoint|release|rollback|$)");
    private static final Pattern WRITING_KEYWORD = Pattern.compile("\\b(insert|update|delete|merge|into)\\b");
    private static final Pattern CALL = Pattern.compile("\\b(\\w++)\\s*\\(");

    /** The keywords, types and built-in functions that precede a parenthesis in ordinary queries. */
    private static final Set<String> READING_CALLS = Set.of("""
            select from join on using where and or not in exists any all some as by having over filter values distinct
            union except intersect lateral when then else between like limit offset row array cast convert char varchar
            decimal numeric count sum min max avg coalesce nullif ifnull if greatest least abs round floor ceil lower
            upper length trim concat substring now date date_trunc extract unnest row_number rank array_agg string_agg
            group_concat json_agg jsonb_agg json_build_object jsonb_build_object json_build_array row_to_json to_json
            to_jsonb json_extract""".split("\\s+"));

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
        String code =
                COMMENT.matcher(QUOTED.matcher(sql).replaceAll(" quoted ")).replaceAll(" ");
        code = ROW_LOCK.matcher(code.toLowerCase(Locale.ROOT)).replaceAll(" ");
        boolean isQuery = Stream.of(code.split(";"))
                .allMatch(part -> READING_COMMAND.matcher(part).lookingAt());
        if (!isQuery || WRITING_KEYWORD.matcher(code).find()) return true;
        return CALL.matcher(code).results().anyMatch(call -> !READING_CALLS.contains(call.group(1)));
    }
}
