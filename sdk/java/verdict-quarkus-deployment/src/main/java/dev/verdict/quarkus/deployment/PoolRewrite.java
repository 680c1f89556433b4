package dev.verdict.quarkus.deployment;

import dev.verdict.quarkus.internal.PoolRequest;
import org.objectweb.asm.ClassVisitor;
import org.objectweb.asm.MethodVisitor;
import org.objectweb.asm.Opcodes;
import org.objectweb.asm.Type;

/**
 * Turns {@code new DataSource(settings, listeners)} in Quarkus into {@code new PoolRequest(settings,
 * listeners).open(name)}. Quarkus has no hook between its settings and the interceptors and traces of a pool.
 */
final class PoolRewrite extends Rewrite {
    static final String CLASS = "io.quarkus.agroal.runtime.DataSources";
    private static final String POOL = "io/agroal/pool/DataSource";
    private static final String REQUEST = Type.getInternalName(PoolRequest.class);
    /** The variable of the method's first parameter. */
    private static final int NAME = 1;

    PoolRewrite(ClassVisitor next) {
        super(next);
    }

    @Override
    public MethodVisitor visitMethod(int access, String name, String descriptor, String signature, String[] thrown) {
        MethodVisitor next = super.visitMethod(access, name, descriptor, signature, thrown);
        if (!name.equals("createDataSource") || !descriptor.startsWith("(Ljava/lang/String;")) {
            return next;
        }
        return new MethodVisitor(api, next) {
            @Override
            public void visitTypeInsn(int opcode, String type) {
                super.visitTypeInsn(opcode, opcode == Opcodes.NEW && type.equals(POOL) ? REQUEST : type);
            }

            @Override
            public void visitMethodInsn(int opcode, String owner, String method, String types, boolean isInterface) {
                if (!owner.equals(POOL) || !method.equals("<init>")) {
                    super.visitMethodInsn(opcode, owner, method, types, isInterface);
                    return;
                }
                super.visitMethodInsn(opcode, REQUEST, method, types, false);
                super.visitVarInsn(Opcodes.ALOAD, NAME);
                super.visitMethodInsn(Opcodes.INVOKEVIRTUAL, REQUEST, "open",
                        "(Ljava/lang/String;)Lio/agroal/api/AgroalDataSource;", false);
                countChange();
            }
        };
    }
}
