package rules;

import static org.assertj.core.api.Assertions.catchThrowable;

import example.synod.IncomingCall;
import example.synod.OutgoingCall;
import example.synod.Synod;
import example.synod.Transaction;
import java.util.concurrent.CompletableFuture;

/** Joins a transaction without a server. */
final class Callees {
    private Callees() {}

    /** Runs work as the callee of a transaction, on another thread, and commits. Returns the callee's error. */
    static Throwable joinAndCommit(Synod synod, Runnable work) {
        return synod.transaction(() -> {
                    Transaction txn = Transaction.current().orElseThrow();
                    OutgoingCall call = txn.beginCall("POST", "a test");
                    return CompletableFuture.supplyAsync(() -> {
                                IncomingCall incoming = synod.join("POST", "/", call.headers()::get);
                                Throwable error = incoming.end(200, catchThrowable(work::run))
                                        .orElse(null);
                                call.complete(error == null ? 200 : 500, incoming.votes());
                                if (error != null) txn.discard(call.id());
                                return error;
                            })
                            .join();
                })
                .value();
    }
}
