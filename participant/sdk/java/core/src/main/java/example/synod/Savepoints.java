package example.synod;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.function.Consumer;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * A savepoint covers one database, but the application expects its rollback to undo the whole block. So this records
 * what a scope's thread does after a savepoint. A rollback drops the block's hooks, and the agent fails the scope if any
 * of the block's other work would commit.
 */
final class Savepoints {
    private static final Pattern COMMAND = Pattern.compile(
            "\\s*(?:(?<set>SAVEPOINT)|(?<release>RELEASE)(?:\\s+SAVEPOINT)?"
                    + "|ROLLBACK(?:\\s+WORK|\\s+TRANSACTION)?\\s+TO(?:\\s+SAVEPOINT)?)\\s+[\"`]?(?<name>[^\\s;\"`]+)",
            Pattern.CASE_INSENSITIVE);

    /** The kinds of work, of which all but hooks are fields of {@code undone}. */
    private enum Kind {
        CALLS,
        STEPS,
        DATABASES,
        HOOKS
    }

    /** Its subject is the id of a call or try, the branch of a write, or a hook. */
    private static final class Entry {
        final Kind kind;
        final Object subject;
        boolean isRolledBack;
        /** Whether this is a write that a savepoint on its own database has undone. */
        boolean isUndoneByDatabase;

        Entry(Kind kind, Object subject) {
            this.kind = kind;
            this.subject = subject;
        }
    }

    /**
     * An open savepoint.
     *
     * @param key the driver's object, or the name in SQL
     * @param position the number of entries that precede it
     * @param onRollback drops the framework's hooks
     */
    private record Mark(Branch branch, Object key, int position, Runnable onRollback) {}

    private final Scope scope;
    private final Thread owner = Thread.currentThread();
    private final List<Mark> marks = new ArrayList<>();
    private final List<Entry> entries = new ArrayList<>();

    Savepoints(Scope scope) {
        this.scope = scope;
    }

    void onSet(Branch branch, Object key) {
        marks.add(new Mark(branch, key, entries.size(), scope.synod.framework.onSavepoint()));
    }

    void onRelease(Branch branch, Object key) {
        int index = indexOf(branch, key);
        if (index >= 0) forgetFrom(index, branch);
    }

    void onRollback(Branch branch, Object key) {
        int index = indexOf(branch, key);
        if (index < 0) return;
        Mark mark = marks.get(index);
        forgetFrom(index + 1, branch);
        for (Entry entry : entries.subList(mark.position, entries.size())) {
            entry.isRolledBack = true;
            entry.isUndoneByDatabase |= entry.subject == branch;
        }
        mark.onRollback.run();
    }

    /** Records a write that the rollback of a savepoint on another database could not undo. */
    void beforeStatement(Branch branch, String sql) {
        boolean isInOtherDatabase = marks.stream().anyMatch(mark -> mark.branch != branch);
        if (isInOtherDatabase && Sql.mayWrite(sql)) add(Kind.DATABASES, branch);
    }

    /** Follows the savepoints that the application controls with SQL. */
    void afterStatement(Branch branch, String sql) {
        Matcher command = COMMAND.matcher(sql == null ? "" : sql);
        if (!command.lookingAt()) return;
        String name = command.group("name").toLowerCase(Locale.ROOT);
        if (command.group("set") != null) onSet(branch, name);
        else if (command.group("release") != null) onRelease(branch, name);
        else onRollback(branch, name);
    }

    void onCall(String id) {
        add(Kind.CALLS, id);
    }

    void onTry(String id) {
        add(Kind.STEPS, id);
    }

    /** Returns a hook that gets {@link Scope.Outcome#ABORTED} if one of the open savepoints is rolled back. */
    Consumer<Scope.Outcome> follow(Consumer<Scope.Outcome> hook) {
        Entry entry = add(Kind.HOOKS, hook);
        return outcome -> hook.accept(entry.isRolledBack ? Scope.Outcome.ABORTED : outcome);
    }

    /** Returns the field {@code undone} of the request {@code end}, or null if it is empty. */
    Map<String, List<String>> report() {
        Map<String, List<String>> undone = new HashMap<>();
        for (Entry entry : entries) {
            if (!entry.isRolledBack || entry.isUndoneByDatabase || entry.kind == Kind.HOOKS) continue;
            String id = entry.subject instanceof Branch branch ? branch.database : (String) entry.subject;
            List<String> ids =
                    undone.computeIfAbsent(entry.kind.name().toLowerCase(Locale.ROOT), field -> new ArrayList<>());
            if (!ids.contains(id)) ids.add(id);
        }
        return undone.isEmpty() ? null : undone;
    }

    private Entry add(Kind kind, Object subject) {
        Entry entry = new Entry(kind, subject);
        // Another thread may make a call, which is no part of this thread's block.
        if (Thread.currentThread() == owner && !marks.isEmpty()) entries.add(entry);
        return entry;
    }

    private int indexOf(Branch branch, Object key) {
        int index = marks.size() - 1;
        while (index >= 0
                && !(marks.get(index).branch == branch && marks.get(index).key.equals(key))) index--;
        return index;
    }

    private void forgetFrom(int index, Branch branch) {
        marks.subList(index, marks.size()).removeIf(mark -> mark.branch == branch);
    }
}
