package rules;

import static org.assertj.core.api.Assertions.catchThrowable;

import example.synod.IncomingCall;
import example.synod.JoinMode;
import example.synod.OutgoingCall;
import example.synod.Synod;
import example.synod.Transaction;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/** Joins a transaction without a server. */
final class Callees {
    private Callees() {}

    private record Response(Throwable error, String votes) {}

    /** Runs work as the callee of a new transaction, and commits. Returns the transaction's error, or null. */
    static Throwable joinAndCommit(Synod synod, Runnable work) {
        return catchThrowable(() -> synod.transaction(() -> call(synod, JoinMode.REQUIRED, work)));
    }

    /** Runs work as a callee of this thread's transaction, on another thread. Returns the call's id. */
    static String call(Synod synod, JoinMode mode, Runnable work) {
        OutgoingCall call = Transaction.current().orElseThrow().beginCall("POST", "a test");
        Supplier<Response> serve = () -> {
            IncomingCall incoming = synod.join("POST", "/callee", mode, call.headers()::get);
            Throwable thrown = catchThrowable(work::run);
            Throwable replacement =
                    incoming.end(thrown == null ? 200 : 500, thrown).orElse(null);
            return new Response(replacement == null ? thrown : replacement, incoming.votes());
        };
        Response response = CompletableFuture.supplyAsync(serve, task -> new Thread(task).start())
                .join();
        call.complete(response.error == null ? 200 : 500, response.votes);
        if (response.error != null) throw new IllegalStateException(response.error);
        return call.id();
    }
}
