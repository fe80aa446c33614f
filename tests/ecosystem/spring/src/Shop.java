import java.util.List;
import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.EnableConfigurationProperties;

/** A Spring Boot program that prints its settings, as its last line. */
@EnableConfigurationProperties(Shop.Settings.class)
public class Shop {
  record Warehouse(String host, int port) {}

  @ConfigurationProperties("shop")
  record Settings(
      List<String> admins, int maxItems, List<Warehouse> warehouses, Map<String, String> labels) {}

  public static void main(String[] args) {
    try (var context = SpringApplication.run(Shop.class, args)) {
      String port = context.getEnvironment().getProperty("server.port");
      System.out.println(port + " " + context.getBean(Settings.class));
    }
  }
}
