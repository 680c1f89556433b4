package dev.verdict.quarkus.deployment;

import org.objectweb.asm.ClassVisitor;
import org.objectweb.asm.MethodVisitor;
import org.objectweb.asm.Opcodes;

/**
 * Passes the global interceptors of each gRPC channel through {@code GrpcRefusal.addTo}. Quarkus gives an ordinary
 * interceptor neither the client's name nor, with Vert.x, its address.
 */
final class ChannelRewrite extends Rewrite {
    static final String CLASS = "io.quarkus.grpc.runtime.supports.Channels";
    private static final String HOOK = "dev/verdict/quarkus/internal/GrpcRefusal";

    ChannelRewrite(ClassVisitor next) {
        super(next);
    }

    @Override
    public MethodVisitor visitMethod(int access, String name, String descriptor, String signature, String[] thrown) {
        MethodVisitor next = super.visitMethod(access, name, descriptor, signature, thrown);
        if (!name.equals("createChannel") || !descriptor.startsWith("(Ljava/lang/String;")) {
            return next;
        }
        int clientName = (access & Opcodes.ACC_STATIC) == 0 ? 1 : 0;
        return new MethodVisitor(api, next) {
            @Override
            public void visitMethodInsn(int opcode, String owner, String method, String types, boolean isInterface) {
                super.visitMethodInsn(opcode, owner, method, types, isInterface);
                if (method.equals("getSortedGlobalInterceptors")) {
                    super.visitVarInsn(Opcodes.ALOAD, clientName);
                    super.visitMethodInsn(Opcodes.INVOKESTATIC, HOOK, "addTo",
                            "(Ljava/util/List;Ljava/lang/String;)Ljava/util/List;", false);
                    countChange();
                }
            }
        };
    }

    /** There is one place for each transport. */
    @Override
    boolean isComplete(int count) {
        return count > 0;
    }
}
