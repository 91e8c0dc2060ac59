package example.synod;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;

/**
 * The options of a transaction.
 *
 * @param labels let an operator find it, with {@code synod txn list --label order=17}
 * @param deadline limits each attempt
 * @param maxAttempts 0 means 20, and 3 once a step has run. No attempt begins later than 60 s after the first.
 */
public record TransactionOptions(Map<String, String> labels, Duration deadline, int maxAttempts) {
    /** No labels, 30 s, and retries. */
    public static final TransactionOptions DEFAULTS = new TransactionOptions(Map.of(), Duration.ofSeconds(30), 0);

    /** Returns a copy with another label. */
    public TransactionOptions withLabel(String name, Object value) {
        Map<String, String> more = new HashMap<>(labels);
        more.put(name, String.valueOf(value));
        return new TransactionOptions(Map.copyOf(more), deadline, maxAttempts);
    }

    /** Returns a copy with this deadline. */
    public TransactionOptions withDeadline(Duration deadline) {
        return new TransactionOptions(labels, deadline, maxAttempts);
    }

    /** Returns a copy with this number of attempts. */
    public TransactionOptions withMaxAttempts(int maxAttempts) {
        return new TransactionOptions(labels, deadline, maxAttempts);
    }
}
