import java.io.ByteArrayInputStream;
import java.net.HttpURLConnection;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;

/** Java's two HTTP clients. Without a proxy, HttpClient offers an upgrade to HTTP/2 with each request. */
public class Client {
    static final String ORIGIN = "http://" + System.getenv("ADDRESS");
    static final HttpClient CLIENT = HttpClient.newBuilder().followRedirects(HttpClient.Redirect.NORMAL).build();

    static void show(String method, String path, BodyPublisher body, boolean expect) throws Exception {
        var request = HttpRequest.newBuilder(URI.create(ORIGIN + path)).method(method, body).expectContinue(expect);
        var response = CLIENT.send(request.build(), BodyHandlers.ofString());
        System.out.println(response.statusCode() + " " + response.headers().allValues("set-cookie") + response.body());
    }

    public static void main(String[] arguments) throws Exception {
        var large = new byte[300000];
        show("GET", "/a;v=1?q=%20", BodyPublishers.noBody(), false);
        show("POST", "/length", BodyPublishers.ofByteArray(large), false);
        show("POST", "/chunked", BodyPublishers.ofInputStream(() -> new ByteArrayInputStream(large)), false);
        show("PUT", "/continue", BodyPublishers.ofByteArray(large), true);
        show("GET", "/status/302", BodyPublishers.noBody(), false);

        var connection = (HttpURLConnection) URI.create(ORIGIN + "/old").toURL().openConnection();
        connection.setDoOutput(true);
        connection.setChunkedStreamingMode(1000);
        connection.getOutputStream().write(large);
        System.out.println(new String(connection.getInputStream().readAllBytes()));
    }
}
