package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import example.synod.AbortedException;
import example.synod.OverlapException;
import example.synod.Transaction;
import example.synod.feign.SynodCapability;
import feign.AsyncFeign;
import feign.Client;
import feign.Feign;
import feign.InvocationHandlerFactory;
import feign.Response;
import feign.Target;
import io.github.resilience4j.circuitbreaker.CircuitBreakerRegistry;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Supplier;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.web.server.LocalServerPort;
import org.springframework.cloud.openfeign.support.SpringMvcContract;

/** A callee's work commits once if Feign returns its result, and otherwise not at all. */
class FeignTest extends CloudApplication {
    @Autowired
    Guarded guarded;

    @LocalServerPort
    int port;

    @Test
    void transactionReachesTheThreadOfTheCircuitBreaker() {
        abort(inventory::writeBoth);
        assertThat(log()).isEmpty();
        commit(() -> {
            assertThat(inventory.writeBoth()).isEqualTo("firstsecond");
            guarded.write("void");
        });
        assertThat(log()).containsExactly("caller", "first", "second", "void");
    }

    @Test
    void lookupServesCallersWithAndWithoutATransaction() {
        commit(() -> assertThat(inventory.count()).isZero());
        assertThat(inventory.count()).isOne();
    }

    @Test
    void secondVisitFailsDespiteReadOnlyOrAFallback() {
        fallback = SynodCapability::discardCall;
        for (Runnable visit : List.<Runnable>of(inventory::count, inventory::joinedCount, () -> guarded.write("nut"))) {
            List<Throwable> seen = new ArrayList<>();
            assertThatThrownBy(() -> commit(() -> {
                        inventory.write("nut");
                        seen.add(catchThrowable(visit::run));
                    }))
                    .isInstanceOf(OverlapException.class)
                    .hasMessageContaining("GET /write/{name}");
            assertThat(seen).singleElement().isInstanceOf(OverlapException.class);
        }
        assertThat(log()).isEmpty();
    }

    @Test
    void refusalWithStatus200ReachesTheCallerAndAborts() {
        List<String> responses = new ArrayList<>(List.of(inventory.refuse()));
        assertThatThrownBy(() -> commit(() -> {
                    inventory.write("nut");
                    responses.add(inventory.refuse());
                }))
                .isExactlyInstanceOf(AbortedException.class);
        assertThat(responses).containsExactly("sold out", "sold out");
        assertThat(log()).isEmpty();
    }

    /** The load balancer repeats a request after 502, and Feign after 503. */
    @ParameterizedTest
    @ValueSource(ints = {502, 503})
    void repeatedRequestCommitsOnce(int status) {
        failOnce(status);
        commit(() -> inventory.write("callee"));
        assertThat(log()).containsExactly("callee", "caller");
    }

    @Test
    void requestThatIsRepeatedAfterItsCalleeHasPreparedCommitsOnce() {
        AtomicInteger count = new AtomicInteger();
        Inventory client =
                build(Feign.builder().addCapability(new SynodCapability()).client((request, options) -> {
                    Response response = new Client.Default(null, null).execute(request, options);
                    if (count.incrementAndGet() > 1) return response;
                    response.close();
                    throw new IOException("the response is lost");
                }));
        commit(() -> client.write("callee"));
        assertThat(log()).containsExactly("callee", "caller");
    }

    @Test
    void redirectIsNotFollowed() {
        failOnce(307);
        assertThatThrownBy(() -> commit(() -> inventory.write("callee"))).hasStackTraceContaining("[307");
        assertThat(log()).isEmpty();
    }

    @Test
    void caughtErrorPreventsTheCommitUnlessItIsDiscarded() {
        callee = () -> 409;
        Supplier<Throwable> call = () -> catchThrowable(() -> inventory.write("callee"));
        assertThatThrownBy(() -> commit(call::get)).isInstanceOf(AbortedException.class);
        commit(() -> Transaction.current().orElseThrow().discard(call.get()));
        assertThat(log()).containsExactly("caller");
    }

    @Test
    void fallbackAfterARefusalMustDiscardTheCall() {
        callee = () -> 409;
        assertFallbackMustDiscard("409");
    }

    @Test
    void fallbackOfAnOpenCircuitMustDiscardTheCall(@Autowired CircuitBreakerRegistry breakers) {
        var breaker = breakers.circuitBreaker("GuardedwriteString");
        breaker.transitionToForcedOpenState();
        try {
            assertFallbackMustDiscard("SynodCapability.discardCall");
        } finally {
            breaker.reset();
        }
    }

    @Test
    void responseThatArrivesDuringTheFallbackDoesNotCommit() {
        CompletableFuture<Integer> status = new CompletableFuture<>();
        callee = status::join;
        fallback = () -> {
            status.complete(200);
            // The result must be the same if this is too short for the response.
            LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(500));
        };
        assertThatThrownBy(() -> commit(() -> guarded.impatient("callee"))).isInstanceOf(AbortedException.class);
        assertThat(log()).isEmpty();
    }

    @Test
    void localClientAndOutsideCarryNoTransaction() {
        Inventory local = build(Feign.builder().addCapability(new SynodCapability(Set.of("inventory"))));
        abort(() -> {
            local.unmarked();
            synod.outside(() -> {
                inventory.unmarked();
                return null;
            });
        });
        assertThat(log()).containsExactly("unmarked", "unmarked");
    }

    @Test
    void builderThatReplacesTheHandlerStillCarriesTheTransaction() {
        Feign.Builder builder = new Feign.Builder() {
            @Override
            public Feign internalBuild() {
                invocationHandlerFactory = new InvocationHandlerFactory.Default();
                return super.internalBuild();
            }
        };
        Inventory client = build(builder.addCapability(new SynodCapability()));
        abort(() -> client.write("aborted"));
        commit(() -> client.write("callee"));
        assertThat(log()).containsExactly("callee", "caller");
    }

    @Test
    void asynchronousClientIsRejected() {
        Inventory client = AsyncFeign.builder()
                .contract(new SpringMvcContract())
                .addCapability(new SynodCapability())
                .target(Inventory.class, "http://127.0.0.1:" + port);
        assertThatThrownBy(() -> commit(client::unmarked)).hasMessageContaining("AsyncFeign");
        assertThat(log()).isEmpty();
    }

    private void assertFallbackMustDiscard(String message) {
        assertThatThrownBy(() -> commit(() -> guarded.write("callee")))
                .isInstanceOf(AbortedException.class)
                .hasMessageContaining(message);
        fallback = SynodCapability::discardCall;
        commit(() -> guarded.write("callee"));
        assertThat(log()).containsExactly("caller");
    }

    private Inventory build(Feign.Builder builder) {
        var target = new Target.HardCodedTarget<>(Inventory.class, "inventory", "http://127.0.0.1:" + port);
        return builder.contract(new SpringMvcContract()).target(target);
    }

    private static void failOnce(int status) {
        AtomicInteger next = new AtomicInteger(status);
        callee = () -> next.getAndSet(200);
    }
}
