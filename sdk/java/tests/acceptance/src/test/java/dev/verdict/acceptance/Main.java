package dev.verdict.acceptance;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.stream.Stream;

/**
 * The {@link Application} as a process. Each transfer has a thread, so one kill meets all steps of a commit.
 *
 * <pre>
 *   input              output
 *                      ready HOST_NAME WRITABLE_FOLDERS
 *   ACCOUNT STOP       ACCOUNT XID
 *   ACCOUNT continue   ACCOUNT stopped               (not with NEVER)
 *   ACCOUNT continue   ACCOUNT committed, or the exception
 * </pre>
 */
final class Main {
    private Main() {
    }

    public static void main(String[] arguments) throws Exception {
        Application application = new Application(Application.Settings.parse(arguments));
        System.out.println("ready " + Files.readAllLines(Path.of("/proc/sys/kernel/hostname")).get(0) + " "
                + Stream.of(".", System.getProperty("java.io.tmpdir"), System.getProperty("user.home"), "/dev/shm")
                        .map(Path::of).filter(Files::isWritable).toList());
        Map<String, Semaphore> permits = new ConcurrentHashMap<>();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            Semaphore permit = permits.computeIfAbsent(words[0], account -> new Semaphore(0));
            if (words[1].equals("continue")) {
                permit.release();
            } else {
                new Thread(() -> transfer(application, Integer.parseInt(words[0]), Stop.valueOf(words[1]), permit))
                        .start();
            }
        }
        // The test has ended.
        System.exit(0);
    }

    private static void transfer(Application application, int account, Stop stop, Semaphore permit) {
        Observed.listen(event -> {
            if (event.equals(stop.event)) {
                System.out.println(account + " stopped");
                permit.acquireUninterruptibly();
            }
        });
        try {
            System.out.println(account + " " + application.beginTransfer(account));
            permit.acquire();
            application.manager.commit();
            System.out.println(account + " committed");
        } catch (Exception error) {
            error.printStackTrace();
            System.out.println(account + " " + error.getClass().getSimpleName());
        }
    }
}
