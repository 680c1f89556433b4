package dev.verdict.quarkus.internal;

import com.arjuna.ats.arjuna.common.ObjectStoreEnvironmentBean;
import com.arjuna.ats.arjuna.common.Uid;
import com.arjuna.ats.arjuna.exceptions.ObjectStoreException;
import com.arjuna.ats.arjuna.state.OutputObjectState;
import com.arjuna.ats.internal.arjuna.objectstore.VolatileStore;
import com.arjuna.common.internal.util.propertyservice.BeanPopulator;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;

/**
 * Narayana's log, which stores nothing. Without a volume, its decision for two resources would be lost in a crash. So
 * the write fails, and Narayana rolls them back.
 */
public final class NoLog extends VolatileStore {
    private static final Logger LOG = System.getLogger(NoLog.class.getName());

    public NoLog(ObjectStoreEnvironmentBean settings) throws ObjectStoreException {
        super(settings);
    }

    /** Call it before Narayana opens its stores. */
    public static void install() {
        BeanPopulator.getDefaultInstance(ObjectStoreEnvironmentBean.class).setObjectStoreType(NoLog.class.getName());
        BeanPopulator.getNamedInstance(ObjectStoreEnvironmentBean.class, "communicationStore")
                .setObjectStoreType(VolatileStore.class.getName());
    }

    @Override
    public boolean write_committed(Uid uid, String type, OutputObjectState state) throws ObjectStoreException {
        // Narayana then notes only an unknown outcome, which the cluster resolves.
        if (NarayanaHost.takesPart()) {
            return true;
        }
        LOG.log(Level.ERROR, OnlyResource.OTHER_RESOURCE);
        throw new ObjectStoreException(OnlyResource.OTHER_RESOURCE);
    }
}
