package dev.verdict.peers;

import com.arjuna.ats.arjuna.common.CoreEnvironmentBeanException;
import com.arjuna.ats.arjuna.common.ObjectStoreEnvironmentBean;
import com.arjuna.ats.arjuna.common.arjPropertyManager;
import com.arjuna.common.internal.util.propertyservice.BeanPopulator;
import com.atomikos.icatch.jta.UserTransactionManager;
import jakarta.transaction.SystemException;
import jakarta.transaction.TransactionManager;
import java.nio.file.Path;
import java.util.Map;

/** Starts Narayana and Atomikos in this JVM. Both keep their state in static fields, so each starts only once. */
final class Peers {
    /** System properties. Narayana's two listeners serve recovery from other processes. */
    static final Map<String, String> NO_LISTENERS = Map.of(
            "CoordinatorEnvironmentBean.transactionStatusManagerEnable", "false",
            "RecoveryEnvironmentBean.recoveryListener", "false");

    private Peers() {
    }

    static TransactionManager startNarayana(Path folder) throws CoreEnvironmentBeanException {
        NO_LISTENERS.forEach(System::setProperty);
        arjPropertyManager.getCoreEnvironmentBean().setNodeIdentifier("peers");
        String log = folder.resolve("narayana").toString();
        BeanPopulator.getDefaultInstance(ObjectStoreEnvironmentBean.class).setObjectStoreDir(log);
        for (String store : new String[] {"communicationStore", "stateStore"}) {
            BeanPopulator.getNamedInstance(ObjectStoreEnvironmentBean.class, store).setObjectStoreDir(log);
        }
        return com.arjuna.ats.jta.TransactionManager.transactionManager();
    }

    static UserTransactionManager startAtomikos(Path folder) throws SystemException {
        System.setProperty("com.atomikos.icatch.tm_unique_name", "peers");
        System.setProperty("com.atomikos.icatch.log_base_dir", folder.resolve("atomikos").toString());
        System.setProperty("com.atomikos.icatch.max_actives", "-1");
        UserTransactionManager manager = new UserTransactionManager();
        manager.setForceShutdown(true);
        manager.init();
        return manager;
    }
}
