package example.synod;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/** Hands out the scripts of a scope's branches, and records for the agent which were taken. */
final class Enlistments {
    /** The scripts in the opening reply contain relative timeouts, so they must start within this time. */
    private static final long OFFER_LIFETIME_MS = 1_000;

    private record Enlistment(Branch branch, long startUs) {}

    private final Scope scope;
    private final Reply offers;
    private final long openedAtNs = System.nanoTime();
    private final Map<String, Enlistment> byDatabase = new HashMap<>();

    Enlistments(Scope scope, Reply opening) {
        this.scope = scope;
        this.offers = opening.get("branches");
    }

    /** Returns a branch's scripts. The database may be null if the agent has only one. */
    Reply takeScripts(Branch branch, String database) {
        scope.checkOpen();
        List<String> offered = offers.fieldNames();
        String name = database == null && offered.size() == 1 ? offered.get(0) : database;
        if (byDatabase.containsKey(name)) {
            throw new UsageException("this scope has enlisted another connection to the database of " + branch.pool
                    + "; use that one, or name the other database");
        }
        boolean isOffered = name != null && offers.has(name) && Timers.elapsedMs(openedAtNs) < OFFER_LIFETIME_MS;
        Reply scripts = isOffered ? offers.get(name) : scope.request(new Request("branch").with("database", database));
        byDatabase.put(name, new Enlistment(branch, TimeUnit.NANOSECONDS.toMicros(System.nanoTime() - openedAtNs)));
        return scripts;
    }

    /** Returns the field {@code branches} of a request, or null if the agent expects none. */
    Map<String, Object> report() {
        if (!offers.isPresent()) return null;
        Map<String, Object> reports = new HashMap<>();
        byDatabase.forEach((database, enlistment) -> {
            Map<String, Object> report = new HashMap<>(Map.of("start_us", enlistment.startUs));
            if (enlistment.branch.receipt != null) report.put("receipt", enlistment.branch.receipt);
            reports.put(database, report);
        });
        return reports;
    }
}
