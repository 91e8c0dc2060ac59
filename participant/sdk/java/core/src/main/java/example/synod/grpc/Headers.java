package example.synod.grpc;

import example.synod.AbortedException;
import example.synod.InDoubtException;
import example.synod.OverlapException;
import example.synod.RetryableException;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.Base64;

/** Converts between gRPC's metadata and statuses, and Synod's headers and errors. */
final class Headers {
    static final String NO_STREAMS =
            "a streaming call cannot take part in a global transaction; use a unary method, or Synod.outside";

    private Headers() {}

    static String get(Metadata metadata, String name) {
        if (!name.endsWith(Metadata.BINARY_HEADER_SUFFIX)) {
            return metadata.get(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER));
        }
        byte[] value = metadata.get(Metadata.Key.of(name, Metadata.BINARY_BYTE_MARSHALLER));
        return value == null ? null : Base64.getEncoder().encodeToString(value);
    }

    /** A null value removes a binary header. */
    static void set(Metadata metadata, String name, String value) {
        if (name.endsWith(Metadata.BINARY_HEADER_SUFFIX)) {
            var key = Metadata.Key.of(name, Metadata.BINARY_BYTE_MARSHALLER);
            metadata.discardAll(key);
            if (value != null) metadata.put(key, Base64.getDecoder().decode(value));
        } else if (get(metadata, name) == null) {
            metadata.put(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER), value);
        }
    }

    static boolean isRetryable(Status status) {
        return status.getCode() == Status.Code.ABORTED || status.getCode() == Status.Code.UNAVAILABLE;
    }

    static Status toStatus(Throwable error) {
        if (error instanceof OverlapException) return describe(Status.INTERNAL, error);
        if (error instanceof InDoubtException) return describe(Status.UNKNOWN, error);
        if (!(error instanceof AbortedException own)) return Status.fromThrowable(error);
        Status status = own instanceof RetryableException
                ? Status.ABORTED
                : "deadline".equals(own.reason()) ? Status.DEADLINE_EXCEEDED : Status.FAILED_PRECONDITION;
        return describe(status, own);
    }

    private static Status describe(Status status, Throwable error) {
        return status.withDescription(error.getMessage()).withCause(error);
    }
}
