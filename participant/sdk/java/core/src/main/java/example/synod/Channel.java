package example.synod;

import static java.nio.charset.StandardCharsets.UTF_8;

import example.synod.json.JsonCodec;
import java.io.EOFException;
import java.net.ConnectException;
import java.net.SocketException;
import java.sql.SQLException;
import java.sql.SQLRecoverableException;
import java.sql.SQLTransientConnectionException;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Stream;

/** A connection to the agent. {@code participant/sdk/protocol.md} specifies what it carries. */
abstract class Channel {
    /** For connecting, and for a request that the agent answers from memory. */
    static final long TIMEOUT_MS = 5_000;
    /** After the deadline, the agent may still wait 15 s for an outcome, and then 10 s until the commit is visible. */
    static final long END_GRACE_MS = 30_000;

    /** Limits the search through the causes of an exception, which may form a cycle. */
    static final int MAX_CAUSES = 16;

    /** The protocol's encoding must not depend on the application's settings. */
    static final JsonCodec JSON = JsonCodec.standard();

    /** No reply arrived, so the agent may or may not have processed the request. */
    static final class AgentLostException extends RetryableException {
        AgentLostException(Object problem) {
            super("no reply from the agent: " + problem, null);
        }
    }

    /**
     * Returns the reply, even if it is an error. If no reply arrives, or one to another request does, it closes the
     * channel.
     */
    abstract Reply exchange(Request request, long waitMs);

    abstract void close();

    /** Interrupts the current or the next wait for a job. An {@code end} that asks for that job is still sent. */
    void stopPolling() {}

    Reply request(Request request, long waitMs) {
        Reply reply = exchange(request, waitMs);
        if (reply.error == ErrorKind.IN_DOUBT) {
            throw new InDoubtException((String) request.fields.get("gtid"), reply.message);
        }
        if (reply.error != ErrorKind.NONE) throw failure(reply, null);
        return reply;
    }

    static AbortedException failure(Reply reply, Throwable cause) {
        if (OverlapException.REASON.equals(reply.reason)) return new OverlapException(reply.message, cause);
        if (reply.error == ErrorKind.RETRY) return new RetryableException(reply.message, reply.reason, cause);
        return new AbortedException(reply.message, reply.status, reply.reason, cause);
    }

    /** Returns an error as the agent takes it. The agent classifies a database's codes. */
    static Map<String, Object> describe(Throwable error, DatabaseErrors seen) {
        if (error == null) return null;
        Throwable shown = error;
        boolean retryable = false;
        boolean permanent = false;
        String code = null;
        Map<String, String> names = new HashMap<>();
        Throwable cause = error;
        for (int depth = 0; cause != null && depth < MAX_CAUSES; depth++, cause = cause.getCause()) {
            permanent |= cause instanceof PermanentException;
            retryable |= cause instanceof SocketException || cause instanceof EOFException;
            if (cause instanceof SynodException) {
                shown = cause;
                retryable = cause instanceof RetryableException;
                if (retryable || !(cause.getCause() instanceof SQLException)) break;
            } else if (cause instanceof SQLException sql) {
                shown = sql;
                // A driver's wrapper, or the cause of its error, may lack the code.
                if (DatabaseErrors.codeOf(sql) != null) code = DatabaseErrors.codeOf(sql);
                names.putAll(DatabaseErrors.namesIn(sql));
                retryable |= isConnectionError(sql);
            }
        }
        SQLException copied = code == null ? seen.quotedBy(error) : null;
        if (copied != null) {
            code = DatabaseErrors.codeOf(copied);
            names = DatabaseErrors.namesIn(copied);
        }
        String summary = summaryOf(DatabaseErrors.messageOf(shown));
        Map<String, Object> described = new HashMap<>(Map.of("message", summary, "retryable", retryable));
        String ownMessage = code == null ? null : seen.ownMessageOf(error);
        if (ownMessage != null) described.put("own_message", summaryOf(ownMessage));
        described.put("permanent", permanent);
        described.put("misuse", causesOf(error).anyMatch(UsageException.class::isInstance));
        described.put("in_doubt", causesOf(error).anyMatch(SynodException::suggestsCommit));
        if (error instanceof HungHandlers.StillRunningException) described.put("timed_out", true);
        described.put("code", code);
        described.putAll(names);
        if (shown instanceof RetryableException own && RetryableException.OVERLOAD.equals(own.reason())) {
            described.put("overloaded", true);
        }
        return described;
    }

    private static String summaryOf(String message) {
        // The other lines may hold SQL parameters, which operators must not see.
        String line = DatabaseErrors.firstLineOf(message);
        // The agent rejects half a surrogate pair.
        return new String(line.substring(0, Math.min(line.length(), 500)).getBytes(UTF_8), UTF_8);
    }

    /** Returns whether a request has failed because no connection could be opened. */
    static boolean isUnsent(Throwable error) {
        return causesOf(error).anyMatch(ConnectException.class::isInstance);
    }

    /** Returns an exception, followed by its causes. */
    static Stream<Throwable> causesOf(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(MAX_CAUSES);
    }

    static boolean isConnectionError(SQLException error) {
        // MariaDB's driver also uses this type for errors of the server, which have a code.
        boolean isTransient = error instanceof SQLTransientConnectionException && error.getErrorCode() <= 0;
        boolean hasConnectionState = String.valueOf(error.getSQLState()).startsWith("08");
        return isTransient || hasConnectionState || error instanceof SQLRecoverableException;
    }
}
