package clinic;

import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.context.annotation.Profile;
import org.springframework.context.event.EventListener;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Component;

/** Charges each new owner, in another database. */
@Component
@Profile("production")
public class Billing {
    private final JdbcTemplate billing;

    public Billing(@Qualifier("billingDataSource") DataSource source) {
        billing = new JdbcTemplate(source);
    }

    @EventListener
    public void charge(Owner owner) {
        billing.update("INSERT INTO invoice VALUES (?)", owner.getName());
    }
}
