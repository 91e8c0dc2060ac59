package example.synod;

/**
 * The result of a transaction that has committed.
 *
 * @param value what the work returned
 * @param gtid the transaction's id
 * @param visible false if some of the writes may not be readable yet, in any service. They are durable, and will
 *     become readable.
 * @param <T> the type of the value
 */
public record Committed<T>(T value, String gtid, boolean visible) {}
