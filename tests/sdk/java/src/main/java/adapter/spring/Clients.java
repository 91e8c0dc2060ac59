package adapter.spring;

import adapter.Operations;
import example.synod.spring.SynodRequestInterceptor;
import java.net.URI;
import java.time.Duration;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.cloud.openfeign.FeignClient;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Profile;
import org.springframework.http.MediaType;
import org.springframework.http.RequestEntity;
import org.springframework.http.ResponseEntity;
import org.springframework.http.client.JdkClientHttpRequestFactory;
import org.springframework.stereotype.Component;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;
import org.springframework.web.client.support.RestClientAdapter;
import org.springframework.web.service.annotation.PostExchange;
import org.springframework.web.service.invoker.HttpServiceProxyFactory;

/** Posts with the integration's HTTP client, which throws if the status is an error. */
@Component
@SuppressWarnings("removal") // Spring Boot 4 deprecates RestTemplate, which Synod still supports.
class Clients {
    private final BeanFactory beans;
    private final RestTemplate template;
    private final RestClient client;

    @FeignClient(name = "peer", url = "http://unused")
    interface FeignPeer {
        @PostMapping(consumes = "application/json")
        ResponseEntity<String> post(URI url, @RequestBody String body);
    }

    interface InterfacePeer {
        @PostExchange(contentType = "application/json")
        ResponseEntity<String> post(URI url, @RequestBody String body);
    }

    @Configuration(proxyBeanMethods = false)
    @Profile("feign")
    @EnableFeignClients(clients = FeignPeer.class)
    static class FeignConfiguration {}

    Clients(BeanFactory beans) {
        // The JDK's client follows no redirects by default.
        var requests = new JdkClientHttpRequestFactory();
        requests.setReadTimeout(Duration.ofSeconds(10));
        this.beans = beans;
        this.template = new RestTemplate(requests);
        template.getInterceptors().add(new SynodRequestInterceptor());
        this.client = RestClient.builder()
                .requestFactory(requests)
                .requestInterceptor(new SynodRequestInterceptor())
                .build();
    }

    ResponseEntity<String> post(URI url, String body) {
        if (Operations.uses("feign")) return beans.getBean(FeignPeer.class).post(url, body);
        if (Operations.uses("interface")) {
            return HttpServiceProxyFactory.builderFor(RestClientAdapter.create(client))
                    .build()
                    .createClient(InterfacePeer.class)
                    .post(url, body);
        }
        if (Operations.uses("resttemplate")) {
            var request = RequestEntity.post(url).contentType(MediaType.APPLICATION_JSON);
            return template.exchange(request.body(body), String.class);
        }
        return client.post()
                .uri(url)
                .contentType(MediaType.APPLICATION_JSON)
                .body(body)
                .retrieve()
                .toEntity(String.class);
    }
}
