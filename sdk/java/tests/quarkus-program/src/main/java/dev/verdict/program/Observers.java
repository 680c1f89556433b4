package dev.verdict.program;

import jakarta.enterprise.event.Observes;
import jakarta.enterprise.event.TransactionPhase;
import jakarta.inject.Inject;
import jakarta.inject.Singleton;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;

/** Records which transactional observers have run. */
@Singleton
public class Observers {
    public record Note(String tag) {
    }

    final List<String> seen = new CopyOnWriteArrayList<>();
    @Inject
    Steps steps;

    /** It reads without a transaction, and has to find the committed rows. */
    void afterSuccess(@Observes(during = TransactionPhase.AFTER_SUCCESS) Note note) throws SQLException {
        try (Connection connection = steps.find(null).getConnection();
                ResultSet rows = connection.createStatement()
                        .executeQuery("SELECT count(*) FROM line WHERE tag = '" + note.tag + "'")) {
            rows.next();
            seen.add(note.tag + " success " + rows.getInt(1));
        }
    }

    void afterFailure(@Observes(during = TransactionPhase.AFTER_FAILURE) Note note) {
        seen.add(note.tag + " failure");
    }
}
