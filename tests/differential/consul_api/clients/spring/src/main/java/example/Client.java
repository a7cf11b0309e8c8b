package example;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.loadbalancer.LoadBalancerClient;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** Registers itself with Spring Cloud Consul's defaults, and calls the services that it discovers. */
@SpringBootApplication
@RestController
public class Client {
    private final LoadBalancerClient balancer;

    Client(LoadBalancerClient balancer) {
        this.balancer = balancer;
    }

    @GetMapping("/call/{service}")
    String call(@PathVariable String service) {
        return new RestTemplate().getForObject(balancer.choose(service).getUri(), String.class);
    }

    public static void main(String[] args) {
        SpringApplication.run(Client.class, args);
    }
}
