package example.synod;

import java.sql.SQLException;
import java.util.Deque;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** The parts of a database's error that operators may see. Its message can quote a statement's parameters. */
final class DatabaseErrors {
    /** The libraries whose exceptions quote statements and their parameters. */
    private static final Pattern LIBRARY_PACKAGES =
            Pattern.compile("(org\\.springframework\\.(dao|jdbc|orm|transaction)"
                    + "|org\\.(hibernate|jooq|mybatis|apache\\.ibatis)|jakarta\\.persistence|com\\.baomidou)\\..*");

    /** Limits the memory of a scope whose work ignores many errors. */
    private static final int MAX_REMEMBERED = 64;

    private record FailedStatement(String sql, SQLException error) {}

    /** The latest first. Another thread may describe a call's error. */
    private final Deque<FailedStatement> failed = new ConcurrentLinkedDeque<>();

    /** Notes the error of a scope's statement, whose text the application may copy. {@code sql} may be null. */
    void remember(String sql, SQLException error) {
        if (codeOf(error) == null) return;
        failed.push(new FailedStatement(sql, error));
        if (failed.size() > MAX_REMEMBERED) failed.removeLast();
    }

    /** Returns the remembered error that this one quotes, or null. */
    SQLException quotedBy(Throwable error) {
        return failed.stream()
                .map(FailedStatement::error)
                .filter(seen -> quotesOf(seen).anyMatch(error.toString()::contains))
                .findFirst()
                .orElse(null);
    }

    /** Returns the application's words around a database's error, up to their first quote of it. Null if it has none. */
    String ownMessageOf(Throwable error) {
        Throwable own = Channel.causesOf(error)
                .takeWhile(cause -> !(cause instanceof SQLException))
                .filter(cause -> !isOfLibrary(cause) && !(cause instanceof SynodException))
                .findFirst()
                .orElse(null);
        if (own == null) return null;
        Stream<Throwable> sources = Stream.concat(
                Channel.causesOf(own).filter(DatabaseErrors::isOfLibrary),
                failed.stream().map(FailedStatement::error));
        Stream<String> statements = failed.stream().map(FailedStatement::sql).filter(Objects::nonNull);
        String text = own.toString();
        int end = Stream.concat(sources.flatMap(DatabaseErrors::namesAndQuotesOf), statements)
                .mapToInt(text::indexOf)
                .filter(index -> index >= 0)
                .min()
                .orElse(text.length());
        return text.substring(0, end).replaceFirst("[:\\s]+$", "");
    }

    /** Returns MySQL's error number or PostgreSQL's SQLSTATE, or null. */
    static String codeOf(SQLException error) {
        return error.getErrorCode() > 0 ? String.valueOf(error.getErrorCode()) : error.getSQLState();
    }

    /** Returns the fields {@code table} and {@code constraint}. Only pgjdbc reports them, and it is no dependency. */
    static Map<String, String> namesIn(SQLException error) {
        Map<String, String> names = new HashMap<>();
        Object details = get(error, "getServerErrorMessage");
        if (get(details, "getTable") instanceof String table) names.put("table", table);
        if (get(details, "getConstraint") instanceof String constraint) names.put("constraint", constraint);
        return names;
    }

    /** Returns an exception's message, unless that quotes a database's error among its causes. */
    static String messageOf(Throwable error) {
        String message = error instanceof SynodException ? error.getMessage() : error.toString();
        return Channel.causesOf(error)
                .skip(1)
                .filter(cause -> cause instanceof SQLException sql && codeOf(sql) != null)
                .filter(cause -> message.contains(firstLineOf(String.valueOf(cause.getMessage()))))
                .map(cause -> "a database reported the error " + codeOf((SQLException) cause))
                .findFirst()
                .orElse(message);
    }

    static String firstLineOf(String text) {
        return text.lines().findFirst().orElse("");
    }

    private static boolean isOfLibrary(Throwable error) {
        return error instanceof SQLException
                || LIBRARY_PACKAGES.matcher(error.getClass().getName()).matches();
    }

    private static Stream<String> namesAndQuotesOf(Throwable error) {
        return Stream.concat(Stream.of(error.getClass().getName()), quotesOf(error));
    }

    /** Returns the texts by which a copy of the error is recognized. pgjdbc also offers the parts of its message. */
    private static Stream<String> quotesOf(Throwable error) {
        Object details = get(error, "getServerErrorMessage");
        return Stream.of(error.getMessage(), get(details, "getMessage"), get(details, "getDetail"))
                .filter(Objects::nonNull)
                .map(text -> firstLineOf(text.toString().strip()))
                .filter(line -> !line.isEmpty());
    }

    private static Object get(Object target, String getter) {
        try {
            return target == null ? null : target.getClass().getMethod(getter).invoke(target);
        } catch (ReflectiveOperationException otherDriver) {
            return null;
        }
    }
}
