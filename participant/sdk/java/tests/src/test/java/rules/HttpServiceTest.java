package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import example.synod.AbortedException;
import example.synod.spring.SynodRequestInterceptor;
import java.net.URI;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.web.server.LocalServerPort;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.test.context.TestPropertySource;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.support.RestClientHttpServiceGroupConfigurer;
import org.springframework.web.service.annotation.GetExchange;
import org.springframework.web.service.registry.ImportHttpServices;

/** The HTTP interface clients that Spring Boot 4 creates, configured as in the guide. */
@Import(HttpServiceTest.Clients.class)
@TestPropertySource(properties = HttpServiceTest.NO_CIRCUIT_BREAKER)
class HttpServiceTest extends CloudApplication {
    static final String NO_CIRCUIT_BREAKER = "spring.cloud.circuitbreaker.http-services.enabled=false";

    @Autowired
    Writer writer;

    @LocalServerPort
    int port;

    interface Writer {
        @GetExchange
        String write(URI route);
    }

    @ImportHttpServices(group = "writers", types = Writer.class)
    static class Clients {
        @Bean
        RestClientHttpServiceGroupConfigurer synodGroups() {
            return groups -> groups.filterByName("writers")
                    .forEachClient((group, client) -> client.requestInterceptor(new SynodRequestInterceptor()));
        }
    }

    @Test
    void calleeFollowsTheOutcome() {
        abort(() -> writer.write(route("aborted")));
        commit(() -> writer.write(route("callee")));
        assertThat(log()).containsExactly("callee", "caller");
    }

    @Test
    void caughtErrorPreventsTheCommit() {
        callee = () -> 409;
        assertThatThrownBy(() -> commit(() -> catchThrowable(() -> writer.write(route("callee")))))
                .isInstanceOf(AbortedException.class);
        assertThat(log()).isEmpty();
    }

    /** A group's client also gets the interceptors of each {@code RestClientCustomizer}. */
    @Test
    void interceptorMayBeAddedTwice() {
        RestClient client = RestClient.builder()
                .requestInterceptor(new SynodRequestInterceptor())
                .requestInterceptor(new SynodRequestInterceptor())
                .build();
        commit(() -> client.get().uri(route("callee")).retrieve().toBodilessEntity());
        assertThat(log()).containsExactly("callee", "caller");
    }

    /** It would send each request on another thread, and a fallback would hide the callee's rejection. */
    @Test
    void circuitBreakerIsRejectedAtStartup() {
        var application = Boot.with("feign,resilience4j")
                .withPropertyValues(Databases.properties("spring.datasource", URL))
                .withUserConfiguration(Clients.class);
        StartupTest.assertRejected(application, NO_CIRCUIT_BREAKER);
    }

    private URI route(String name) {
        return URI.create("http://127.0.0.1:" + port + "/write/" + name);
    }
}
