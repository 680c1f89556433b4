package dev.verdict.peers;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Verdict;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.servers.Await;
import dev.verdict.testing.TestCluster;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.logging.LogManager;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.LongStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Runs the same generated calls on the three managers. Each difference must belong to a documented class. */
class SequencesTest {
    private static final int SEQUENCES = 2000;

    private final List<String> unexplained = new ArrayList<>();
    private final Set<DifferenceClass> occurred = new HashSet<>();
    private final Map<String, Integer> counts = new TreeMap<>();
    private List<DifferenceClass> classes;

    @Test
    @Timeout(900)
    void everyDifferenceIsExplained() throws Exception {
        // The managers log each scripted failure.
        LogManager.getLogManager().reset();
        classes = DifferenceClass.readAll();
        List<List<Step>> sequences = LongStream.range(0, SEQUENCES).mapToObj(Step::generate).toList();
        List<List<Run.Seen>> own = runOnVerdict(sequences);
        Path folder = Files.createTempDirectory(Path.of("target"), "logs-");
        for (Manager peer : List.of(Manager.narayana(folder), Manager.atomikos(folder))) {
            List<List<Run.Seen>> other = run(peer, sequences);
            int whole = 0;
            for (int seed = 0; seed < SEQUENCES; seed++) {
                whole += compare(peer.name(), seed, sequences.get(seed), own.get(seed), other.get(seed)) ? 1 : 0;
            }
            System.out.println(peer.name() + ": compared " + whole + " of " + SEQUENCES + " sequences to their end");
            assertTrue(whole >= 1000 || !unexplained.isEmpty(), "the classes end too many comparisons");
        }
        counts.forEach((name, count) -> System.out.println(name + ": " + count));
        Files.write(Path.of("target/unexplained.txt"), unexplained);
        assertEquals(List.of(), unexplained.stream().limit(5).toList(), "see target/unexplained.txt");
        assertEquals(List.of(), classes.stream().filter(each -> !occurred.contains(each)).toList(), "no longer occur");
        String guide = Files.readString(Path.of("../../../sdk/java/MIGRATING.md"));
        assertEquals(List.of(), classes.stream().map(DifferenceClass::name).distinct()
                .filter(name -> !guide.contains("| " + name + " |")).toList(), "missing in MIGRATING.md");
    }

    private static List<List<Run.Seen>> runOnVerdict(List<List<Step>> sequences) throws Exception {
        try (TestCluster cluster = TestCluster.start(1, "resources = { a = 'xa', b = 'xa', c = 'xa' }");
                Verdict client = Verdict.builder().ignoreEnvironment().nodes(cluster.nodes()).build();
                VerdictTransactionManager jta = VerdictTransactionManager.builder(client).build()) {
            Manager verdict = Manager.verdict(jta);
            List<List<Run.Seen>> seen = run(verdict, sequences);
            Await.until("nothing is prepared", () -> verdict.prepared().values().stream().allMatch(Map::isEmpty));
            return seen;
        }
    }

    /** Each sequence gets a new thread, since it may leave a transaction there. */
    private static List<List<Run.Seen>> run(Manager manager, List<List<Step>> sequences) throws Exception {
        Semaphore slots = new Semaphore(32);
        List<FutureTask<List<Run.Seen>>> tasks = new ArrayList<>();
        for (List<Step> steps : sequences) {
            slots.acquire();
            FutureTask<List<Run.Seen>> task = new FutureTask<>(() -> {
                try {
                    return new Run(manager).execute(steps);
                } finally {
                    slots.release();
                }
            });
            tasks.add(task);
            new Thread(task).start();
        }
        List<List<Run.Seen>> seen = new ArrayList<>();
        for (FutureTask<List<Run.Seen>> task : tasks) {
            seen.add(task.get());
        }
        return seen;
    }

    /** Returns whether all steps were compared. */
    private boolean compare(String peer, int seed, List<Step> steps, List<Run.Seen> own, List<Run.Seen> other) {
        for (int index = 0; index < steps.size(); index++) {
            Set<String> events = new TreeSet<>(own.get(index).events());
            events.addAll(other.get(index).events());
            Map<String, String> theirs = other.get(index).aspects();
            boolean diverges = false;
            for (Map.Entry<String, String> ours : own.get(index).aspects().entrySet()) {
                String aspect = ours.getKey();
                if (ours.getValue().equals(theirs.get(aspect))) {
                    continue;
                }
                String difference = String.join(" ", peer, steps.get(index).call().name(), own.get(index).before(),
                        "{" + String.join(",", events) + "}", aspect,
                        contrast(aspect, ours.getValue(), theirs.get(aspect)));
                Optional<DifferenceClass> found = classes.stream()
                        .filter(each -> each.pattern().matcher(difference).matches()).findFirst();
                found.ifPresent(each -> counts.merge(each.name() + ", " + peer, 1, Integer::sum));
                found.ifPresentOrElse(occurred::add,
                        () -> unexplained.add(difference + " # seed " + seed + ": " + steps));
                diverges |= found.map(DifferenceClass::diverges).orElse(aspect.equals("status"));
            }
            if (diverges) {
                return false;
            }
        }
        return true;
    }

    /** Leaves out of lists what both managers agree on, so that a pattern excuses no more than it names. */
    private static String contrast(String aspect, String own, String other) {
        List<String> ours = List.of(own.split(","));
        List<String> theirs = List.of(other.split(","));
        if (aspect.equals("outcomes") && ours.size() == theirs.size()) {
            return IntStream.range(0, ours.size()).filter(index -> !ours.get(index).equals(theirs.get(index)))
                    .mapToObj(index -> ours.get(index) + " " + theirs.get(index)).distinct().sorted()
                    .collect(Collectors.joining(" and "));
        }
        if (!aspect.endsWith("Completion")) {
            return own + " " + other;
        }
        if (ours.stream().sorted().toList().equals(theirs.stream().sorted().toList())) {
            return "order " + kinds(ours.stream()) + " " + kinds(theirs.stream());
        }
        return kinds(ours.stream().filter(each -> !theirs.contains(each))) + " "
                + kinds(theirs.stream().filter(each -> !ours.contains(each)));
    }

    /** A letter for each synchronization: s for an ordinary one, i for an interposed one. */
    private static String kinds(Stream<String> names) {
        String letters = names.map(name -> name.substring(0, 1)).collect(Collectors.joining());
        return letters.isEmpty() ? "-" : letters;
    }
}
