package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.Event;
import example.synod.Message;
import example.synod.ScopeListener;
import example.synod.Step;
import example.synod.Synod;
import example.synod.feign.SynodCapability;
import example.synod.json.JsonCodec;
import example.synod.spring.Outbox;
import example.synod.spring.SynodAutoConfiguration;
import example.synod.spring.SynodJoin;
import example.synod.spring.SynodListener;
import example.synod.spring.SynodTransactional;
import java.time.Instant;
import java.util.List;
import javax.sql.DataSource;
import org.assertj.core.api.ThrowableAssert.ThrowingCallable;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.boot.test.context.runner.WebApplicationContextRunner;
import org.springframework.cloud.openfeign.FeignBuilderCustomizer;
import org.springframework.context.annotation.Bean;
import org.springframework.test.web.servlet.request.MockMvcRequestBuilders;
import org.springframework.test.web.servlet.setup.MockMvcBuilders;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/** The starter can be turned off, and its beans replaced. None of this needs an agent. */
class ConfigurationTest {
    final ApplicationContextRunner runner =
            new ApplicationContextRunner().withConfiguration(AutoConfigurations.of(SynodAutoConfiguration.class));

    @RestController
    static class Service {
        @SynodTransactional
        void order() {}

        @SynodJoin
        @PostMapping("/reservations")
        void reserve() {}

        @SynodListener("orders")
        void ship(Message message) {}
    }

    @Test
    void disabledApplicationStartsAndEachUseNamesTheProperty() {
        new WebApplicationContextRunner()
                .withUserConfiguration(Boot.Application.class, Service.class)
                .withPropertyValues("synod.enabled=false")
                .withPropertyValues(Databases.properties("spring.datasource", Databases.postgres("disabled")))
                .run(context -> {
                    assertThat(context).doesNotHaveBean("synodHealthIndicator");
                    Synod synod = context.getBean(Synod.class);
                    DataSource pool = context.getBean(HikariDataSource.class);
                    var step = synod.step("pay", String.class, Void.class, new SpringRules.Authorization(null));
                    List<ThrowingCallable> uses = List.of(
                            context.getBean(Service.class)::order,
                            () -> context.getBean(Outbox.class).publish(new Event("orders", null, "")),
                            () -> step.run("1"),
                            () -> synod.barrier(pool, "1", Step.Phase.TRY, 1, Void.class, () -> null),
                            () -> synod.outside(() -> null),
                            () -> synod.resolve("1"),
                            synod::ping);
                    uses.forEach(use -> assertThatThrownBy(use).hasMessageContaining("synod.enabled=false"));

                    var response = MockMvcBuilders.webAppContextSetup(context)
                            .build()
                            .perform(MockMvcRequestBuilders.post("/reservations"))
                            .andReturn()
                            .getResponse();
                    assertThat(response.getContentAsString()).contains("synod.enabled=false");
                });
    }

    static class OwnBeans {
        @Bean
        Synod ownSynod(Synod.Builder builder) {
            return builder.schema("other").build();
        }

        @Bean
        JsonCodec ownCodec() {
            return JsonCodec.standard();
        }

        @Bean
        ScopeListener ownListener() {
            return (kind, name, headers) -> (gtid, outcome, error) -> {};
        }

        @Bean
        SynodCapability ownCapability() {
            return new SynodCapability();
        }
    }

    @Test
    void beansBackOff() {
        runner.withUserConfiguration(OwnBeans.class)
                .run(context -> assertThat(context)
                        .hasSingleBean(Synod.class)
                        .hasSingleBean(JsonCodec.class)
                        .hasSingleBean(ScopeListener.class)
                        .doesNotHaveBean(FeignBuilderCustomizer.class));
        StartupTest.assertRejected(
                runner.withBean(Synod.class, () -> Synod.builder().build()), "Synod.Builder");
    }

    record Order(Instant placedAt) {}

    @Test
    void messagesUseTheApplicationsJacksonSettings() {
        Boot.with("")
                .withPropertyValues(
                        "spring.datasource.url=jdbc:postgresql:unused",
                        "spring.jackson.property-naming-strategy=SNAKE_CASE")
                .run(context -> assertThat(context.getBean(JsonCodec.class).encode(new Order(Instant.EPOCH)))
                        .isEqualTo("{\"placed_at\":\"1970-01-01T00:00:00Z\"}"));
    }
}
