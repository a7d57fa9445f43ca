import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.grpc.stub.StreamObserver;
import java.util.HashMap;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.Future;

/**
 * The jetcd program of `compat/run languages`. See compat/python/languages.py for its commands.
 *
 * <p>jetcd logs in again, and resumes watches and lease renewals by itself. This program repeats only failed calls.
 */
public record Holder(String id, Client client, ByteSequence key) {
    static final long LEASE_TTL = 30;

    public static void main(String[] endpoints) {
        var clients = new HashMap<String, Client>();
        var input = new Scanner(System.in);
        while (input.hasNextLine()) {
            String[] words = input.nextLine().split(" ");
            Client client = clients.computeIfAbsent(words[1], user -> connect(endpoints, user));
            var holder = new Holder(words[0], client, bytes(words[3]));
            new Thread(() -> holder.run(words[2])).start();
        }
        System.exit(0);
    }

    static Client connect(String[] endpoints, String user) {
        // When a watcher is rejected, jetcd leaves its stream open, and resumes the watcher once more if that stream
        // breaks. With several connections, it thus delivers events twice at random, with etcd as with Raftwright.
        var builder = Client.builder().endpoints(endpoints).loadBalancerPolicy("pick_first");
        return builder.user(bytes(user)).password(bytes("pw")).build();
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    void run(String verb) {
        try {
            switch (verb) {
                case "put" -> {
                    client.getKVClient().put(key, key).get();
                    answer("done");
                }
                case "watch" -> watch();
                case "lease" -> {
                    var option = PutOption.builder().withLeaseId(keepLease()).build();
                    repeat(() -> client.getKVClient().put(key, key, option));
                    answer("held");
                }
                case "lock" -> {
                    long lease = keepLease();
                    repeat(() -> client.getLockClient().lock(key, lease));
                    answer("held");
                }
                default -> throw new IllegalArgumentException(verb);
            }
        } catch (Exception error) {
            log(error);
        }
    }

    void watch() {
        var listener = Watch.listener(
                response -> response.getEvents().forEach(event -> answer(event.getKeyValue().getVersion())),
                this::log,
                () -> log("the watch has completed"));
        client.getWatchClient().watch(key, WatchOption.builder().withRevision(1).build(), listener);
    }

    long keepLease() throws InterruptedException {
        long lease = repeat(() -> client.getLeaseClient().grant(LEASE_TTL)).getID();
        client.getLeaseClient().keepAlive(lease, new StreamObserver<>() {
            @Override
            public void onNext(LeaseKeepAliveResponse response) {
                answer("renewed");
            }

            @Override
            public void onError(Throwable error) {
                log(error);
            }

            @Override
            public void onCompleted() {
                log("the renewals have ended");
            }
        });
        return lease;
    }

    <T> T repeat(Callable<Future<T>> call) throws InterruptedException {
        while (true) {
            try {
                return call.call().get();
            } catch (Exception error) {
                log(error);
                Thread.sleep(500);
            }
        }
    }

    void answer(Object text) {
        System.out.println(id + " " + text);
    }

    void log(Object message) {
        var line = new StringBuilder(id + " error " + message);
        for (var cause = message instanceof Throwable error ? error.getCause() : null;
                cause != null;
                cause = cause.getCause()) {
            line.append(", caused by ").append(cause);
        }
        System.out.println(line.toString().replace('\n', ' '));
    }
}
