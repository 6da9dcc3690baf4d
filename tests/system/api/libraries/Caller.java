// See test_libraries.py.
import java.net.URI;
import java.net.http.*;

public class Caller {
    static final HttpClient client = HttpClient.newHttpClient();
    static String url;

    static HttpRequest.Builder to(String path) {
        return HttpRequest.newBuilder(URI.create(url + path));
    }

    static void show(HttpRequest.Builder request) throws Exception {
        var reply = client.send(request.build(), HttpResponse.BodyHandlers.ofString());
        System.out.println(reply.statusCode() + " " + reply.body());
    }

    public static void main(String[] arguments) throws Exception {
        url = arguments[0];
        var body = HttpRequest.BodyPublishers.ofString(arguments[1]);
        var watch = client.send(to("/v1/watch?key=k").build(), HttpResponse.BodyHandlers.ofLines());
        show(to("/v1/kv/k?forward=1").PUT(body));
        show(to("/v1/kv/k"));
        show(to("/v1/kv/k?forward=1").header("If-None-Match", "*").PUT(body));
        System.out.println(watch.body().filter(line -> line.startsWith("data:")).findFirst().get());
        show(to("/v1/kv/k").PUT(body));
    }
}
