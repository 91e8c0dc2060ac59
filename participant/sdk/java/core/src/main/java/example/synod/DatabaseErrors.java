package example.synod;

import java.sql.SQLException;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Stream;

/** The parts of a database's error that operators may see. Its message can quote a statement's parameters. */
final class DatabaseErrors {
    private DatabaseErrors() {}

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
        return Stream.iterate(error.getCause(), Objects::nonNull, Throwable::getCause)
                .limit(Channel.MAX_CAUSES)
                .filter(cause -> cause instanceof SQLException sql && codeOf(sql) != null)
                .filter(cause -> message.contains(firstLineOf(String.valueOf(cause.getMessage()))))
                .map(cause -> "a database reported the error " + codeOf((SQLException) cause))
                .findFirst()
                .orElse(message);
    }

    static String firstLineOf(String text) {
        return text.lines().findFirst().orElse("");
    }

    private static Object get(Object target, String getter) {
        try {
            return target == null ? null : target.getClass().getMethod(getter).invoke(target);
        } catch (ReflectiveOperationException otherDriver) {
            return null;
        }
    }
}
