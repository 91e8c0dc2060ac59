package example.synod;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;

/**
 * The options of a transaction.
 *
 * @param labels let an operator find it, with {@code synod txn list --label order=17}
 * @param deadline limits each attempt, to at most 300 s; null selects the agent's default of 30 s
 * @param timeout limits all attempts together; null selects the agent's default of 60 s, or the deadline if that is
 *     longer
 * @param maxAttempts see {@link #withMaxAttempts}
 * @param name names the initiator in error messages; may be null
 * @param skipVisibilityWait see {@link #withSkipVisibilityWait}
 */
public record TransactionOptions(
        Map<String, String> labels,
        Duration deadline,
        Duration timeout,
        int maxAttempts,
        String name,
        boolean skipVisibilityWait) {
    /** No labels, the agent's time limits, and one attempt. */
    public static final TransactionOptions DEFAULTS = new TransactionOptions(Map.of(), null, null, 1, null, false);

    /** Validates the options. */
    public TransactionOptions {
        if (maxAttempts < 1) throw new UsageException("maxAttempts is " + maxAttempts + "; it must be at least 1");
        labels = Map.copyOf(labels);
    }

    /** Returns a copy with another label. */
    public TransactionOptions withLabel(String label, Object value) {
        Map<String, String> more = new HashMap<>(labels);
        more.put(label, String.valueOf(value));
        return new TransactionOptions(more, deadline, timeout, maxAttempts, name, skipVisibilityWait);
    }

    /** Returns a copy with this limit for each attempt. */
    public TransactionOptions withDeadline(Duration deadline) {
        return new TransactionOptions(labels, deadline, timeout, maxAttempts, name, skipVisibilityWait);
    }

    /** Returns a copy with this limit for all attempts together. */
    public TransactionOptions withTimeout(Duration timeout) {
        return new TransactionOptions(labels, deadline, timeout, maxAttempts, name, skipVisibilityWait);
    }

    /**
     * Returns a copy that lets the work run up to this often after conflicts and outages. A retry restores the
     * databases, but not the program's memory. So the work must load everything that it changes, and consume nothing
     * from outside, such as a stream or an iterator.
     */
    public TransactionOptions withMaxAttempts(int maxAttempts) {
        return new TransactionOptions(labels, deadline, timeout, maxAttempts, name, skipVisibilityWait);
    }

    /** Returns a copy with this name for the initiator, such as its route or method. */
    public TransactionOptions withName(String name) {
        return new TransactionOptions(labels, deadline, timeout, maxAttempts, name, skipVisibilityWait);
    }

    /**
     * Returns a copy whose commit, with true, does not wait until the writes are {@linkplain Committed#visible visible}.
     * That is faster, but the next read may miss them.
     */
    public TransactionOptions withSkipVisibilityWait(boolean skipVisibilityWait) {
        return new TransactionOptions(labels, deadline, timeout, maxAttempts, name, skipVisibilityWait);
    }
}
