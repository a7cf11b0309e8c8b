package example;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** Registers itself with Eureka, and calls the services that it discovers. */
@SpringBootApplication
@RestController
public class Client {
    private final DiscoveryClient discovery;

    Client(DiscoveryClient discovery) {
        this.discovery = discovery;
    }

    @Bean
    @LoadBalanced
    RestTemplate template() {
        return new RestTemplate();
    }

    @GetMapping("/call/{service}")
    String call(@PathVariable String service) {
        return template().getForObject("http://" + service + "/", String.class);
    }

    @GetMapping("/services")
    String services() {
        return String.join(" ", discovery.getServices().stream().sorted().toList());
    }

    public static void main(String[] args) {
        SpringApplication.run(Client.class, args);
    }
}
